"""Surrounds a real gateway with a node that the test plays, and with real cluster jobs on threads.

A gateway takes the trainer's place for a cluster. It receives each round's Shared Base from the node, has the
cluster's *job* train on it through files in a shared folder, and hands the job's update back to the node.
"""

import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch
from msgspec.structs import replace
from torch import nn

from peers.cluster import job
from peers.gateway.contract import VERSION, write_json
from peers.gateway.probe import Probe
from peers.gateway.rounds import Gateway
from peers.gateway.tensors import CheckpointTensors
from swarm.charter.manifest import Charter, Training
from swarm.charter.signing import run_id
from swarm.charter.sizes import fragments_of
from swarm.diloco.layout import Entry, Layout
from swarm.errors import NetworkError
from swarm.node.training import messages
from swarm.node.training.link import TrainerEnd
from swarm.node.training.shared_vectors import SharedVectors
from swarm.platform.memory import make_shared_fd
from swarm.vector.stored import StoredVector
from tests.unit.charter import samples

TIMEOUT_S = 60.0
TOKENS_PER_STEP = 10


def describe_tensors(shapes: dict[str, tuple[int, ...]], **fixed: torch.Tensor) -> CheckpointTensors:
    """Describe a model with float32 tensors of these shapes, and with `fixed` ones that the run does not average."""
    entries = {name: Entry("float32", shape) for name, shape in shapes.items()}
    return CheckpointTensors.of_layout(Layout(entries, fixed))


def _make_charter(parameters: int, training: Training, chunk_elements: int) -> Charter:
    charter = samples.charter()
    model = replace(charter.model, parameters=parameters)
    reduce = replace(charter.reduce, chunk_elements=chunk_elements)
    return replace(charter, model=model, reduce=reduce, training=training)


class ScriptedNode(ExitStack):
    """The node's end of the link to a real gateway, which serves `folder` on a thread until this context is left."""

    def __init__(
        self,
        folder: Path,
        tensors: CheckpointTensors,
        training: Training,
        chunk_elements: int = 16,
        probe: Probe | None = None,
    ) -> None:
        super().__init__()
        parameters = tensors.shared[-1].in_vector.stop
        charter = _make_charter(parameters, training, chunk_elements)
        self.fragments = fragments_of(charter)
        self.base_N = np.zeros(parameters, np.float32)
        """The Shared Base of the next round. Only the test changes it: no update is applied."""
        self.round = 0
        self.received: list[Any] = []
        """All messages that were read from the gateway so far."""

        shared_fd = make_shared_fd()
        self._shared = SharedVectors.lay_out(shared_fd, self.fragments)
        self._stored_bases: list[StoredVector] = []
        self._socket, gateway_socket = socket.socketpair()
        self.enter_context(self._socket)
        self.enter_context(gateway_socket)
        self._socket.settimeout(TIMEOUT_S)
        self._lines = self.enter_context(self._socket.makefile("rb"))

        self.gateway = Gateway(
            charter,
            TrainerEnd(gateway_socket),
            SharedVectors(shared_fd),
            path=folder,
            scratch=folder,
            tensors=tensors,
            probe=probe,
        )
        write_json(folder / "gateway.json", {"version": VERSION, "run": run_id(charter)})

        def serve() -> None:
            with suppress(NetworkError):  # raised when the node hangs up
                self.gateway.run()

        self.gateway_thread = threading.Thread(target=serve, daemon=True)
        self.gateway_thread.start()
        # These run in reverse order: hang up, wait for the gateway to notice, and release its folder.
        self.callback(self.gateway.folder.close)
        self.callback(self.gateway_thread.join, TIMEOUT_S)
        self.callback(self._socket.shutdown, socket.SHUT_RDWR)

    def share_weights(self, weights_N: np.ndarray) -> bytes:
        """Put weights into shared memory, and return the table of their chunks, by which a message refers to them."""
        stored = StoredVector.of(self._shared.grid, weights_N, self._shared.bases)
        self._stored_bases.append(stored)
        return stored.version.table

    def send(self, message: messages.FromNode) -> None:
        self._socket.sendall(msgspec.json.encode(message) + b"\n")

    def begin_round(self, *, keeps_steps: bool = True, **fields: Any) -> None:
        """Begin the next round by sending `base_N`. The arguments are fields of the message `Base`."""
        self.round += 1
        table = self.share_weights(self.base_N)
        self.send(messages.Base(self.round, table=table, keeps_steps=keeps_steps, **fields))

    def receive(self, kind: Any) -> Any:
        """Read the gateway's messages until one has this type, or one of a union of types, and return it."""
        deadline_s = time.monotonic() + TIMEOUT_S
        while True:
            assert time.monotonic() < deadline_s, self.received[-3:]
            message = messages.read_report(self._lines.readline())
            self.received.append(message)
            if isinstance(message, kind):
                return message

    def received_of_type(self, kind: Any) -> list[Any]:
        return [message for message in self.received if isinstance(message, kind)]

    def wait_for_update(self) -> np.ndarray:
        """Return the round's update (the base minus the trained weights), with zeros outside the round's fragment."""
        assert self.receive(messages.UpdateMade).round == self.round
        update_N = np.zeros_like(self.base_N)
        fragment = self.fragments.of_round(self.round)
        for in_vector, in_fragment in self.fragments.chunk_slices(fragment):
            update_N[in_vector] = self._shared.update_F[in_fragment]
        return update_N


class ThreadedJob:
    """A cluster job of one rank, whose training step is the function `step`. Other arguments go to its `Engine`."""

    def __init__(self, model: nn.Module, step: Callable[[], object] = lambda: None, **engine_options: Any) -> None:
        self.optimizer = torch.optim.SGD(model.parameters(), weight_decay=0.1)
        self.engine = job.Engine(model, self.optimizer, **engine_options)
        self._step = step
        self.learning_rates: list[float] = []
        """The learning rate of each step that has begun."""
        self.error = ""
        """The reason for which the gateway has stopped the job, if it has."""
        self.leaves_after: int | None = None
        """The number of steps after which the job leaves."""
        self.position = 0
        """The job's position in its text, which advances by one in each step."""

    @property
    def steps_begun(self) -> int:
        return len(self.learning_rates)

    @contextmanager
    def running(self, folder: Path) -> Iterator[threading.Thread]:
        """Run the job on a thread, obeying the gateway of `folder`."""
        gateway = job.Gateway(folder, self.engine)
        self.connection = gateway
        thread = threading.Thread(target=self._train, args=(gateway,), daemon=True)
        thread.start()
        try:
            yield thread
        finally:
            gateway._is_stopped = True
            thread.join(TIMEOUT_S)

    def _train(self, gateway: job.Gateway) -> None:
        try:
            with gateway, torch.no_grad():
                while gateway.next_step():
                    self.learning_rates.append(self.optimizer.param_groups[0]["lr"])
                    self._step()
                    self.position = max([self.position, *gateway.position]) + 1
                    gateway.count_step(TOKENS_PER_STEP, loss=1.0, position=[self.position])
                    if self.steps_begun == self.leaves_after:
                        gateway.leave()
        except job.GatewayError as error:
            self.error = str(error)
