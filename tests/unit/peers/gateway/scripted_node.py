"""A real gateway and real jobs on threads, with a scripted node."""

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
from swarm.charter.manifest import Training
from swarm.charter.signing import run_id
from swarm.charter.sizes import fragments_of
from swarm.diloco.layout import Entry, Layout
from swarm.errors import NetworkError
from swarm.node.lifecycle.spawn import make_shared_fd
from swarm.node.training import messages
from swarm.node.training.link import TrainerEnd
from swarm.node.training.shared_vectors import SharedVectors
from swarm.vector.stored import StoredVector
from tests.unit.charter import samples

TIMEOUT_S = 60.0


def describe_tensors(shapes: dict[str, tuple[int, ...]], **fixed: torch.Tensor) -> CheckpointTensors:
    return CheckpointTensors.of_layout(Layout({name: Entry("float32", shape) for name, shape in shapes.items()}, fixed))


class ScriptedNode(ExitStack):
    def __init__(
        self, path: Path, tensors: CheckpointTensors, training: Training, chunk: int, probe: Probe | None = None
    ) -> None:
        super().__init__()
        charter = samples.charter()
        elements = tensors.shared[-1].in_vector.stop
        model = replace(charter.model, parameters=elements)
        reduce = replace(charter.reduce, chunk_elements=chunk)
        charter = replace(charter, model=model, reduce=reduce, training=training)
        self.fragments = fragments_of(charter)
        self.base_N = np.zeros(elements, np.float32)
        self.round = 0
        self._shared = SharedVectors.lay_out(fd := make_shared_fd(), self.fragments)
        self._bases: list[StoredVector] = []
        self._socket, other = map(self.enter_context, socket.socketpair())
        self._socket.settimeout(TIMEOUT_S)
        self._lines = self.enter_context(self._socket.makefile("rb"))
        self.received: list[Any] = []
        gateway = Gateway(charter, TrainerEnd(other), SharedVectors(fd), path, path, tensors, probe)
        write_json(path / "gateway.json", {"version": VERSION, "run": run_id(charter)})

        def serve() -> None:
            with suppress(NetworkError):
                gateway.run()

        (thread := threading.Thread(target=serve, daemon=True)).start()
        self.thread = thread
        self.callback(gateway.folder.close)
        self.callback(thread.join, TIMEOUT_S)
        self.callback(self._socket.shutdown, socket.SHUT_RDWR)

    def table(self, base_N: np.ndarray) -> bytes:
        self._bases.append(StoredVector.of(self._shared.grid, base_N, self._shared.bases))
        return self._bases[-1].version.table

    def tell(self, message: messages.FromNode) -> None:
        self._socket.sendall(msgspec.json.encode(message) + b"\n")

    def begin_round(self, **fields: Any) -> None:
        self.round += 1
        self.tell(messages.Base(self.round, table=self.table(self.base_N), **{"keeps_steps": True} | fields))

    def hear(self, kind: Any) -> Any:
        until_s = time.monotonic() + TIMEOUT_S
        while True:
            assert time.monotonic() < until_s, self.received[-3:]
            self.received.append(messages.read_report(self._lines.readline()))
            if isinstance(self.received[-1], kind):
                return self.received[-1]

    def wait_for_update(self) -> np.ndarray:
        """Waits for the round's update, and returns it at its offset in the full parameter vector."""
        assert self.hear(messages.UpdateMade).round == self.round
        update_N = np.zeros_like(self.base_N)
        for there, here in self.fragments.chunk_slices(self.fragments.of_round(self.round)):
            update_N[there] = self._shared.update_F[here]
        return update_N


class ThreadedJob:
    """Calls `step` in every step, and counts ten tokens for it."""

    def __init__(self, model: nn.Module, step: Callable[[], object], **scorers: Any) -> None:
        self.optimizer = torch.optim.SGD(model.parameters(), weight_decay=0.1)
        self._engine = job.Engine(model, self.optimizer, **scorers)
        self._step = step
        self.rates: list[float] = []
        self.error = ""
        self.position = 0

    @contextmanager
    def on(self, path: Path) -> Iterator[threading.Thread]:
        gateway = job.Gateway(path, self._engine)
        (thread := threading.Thread(target=self._run, args=(gateway,), daemon=True)).start()
        try:
            yield thread
        finally:
            gateway._is_stopped = True
            thread.join(TIMEOUT_S)

    def _run(self, gateway: job.Gateway) -> None:
        try:
            with gateway, torch.no_grad():
                while gateway.next_step():
                    self.rates.append(self.optimizer.param_groups[0]["lr"])
                    self._step()
                    self.position = max([self.position, *gateway.position]) + 1
                    gateway.count_step(10, 1.0, [self.position])
        except job.GatewayError as error:
            self.error = str(error)
