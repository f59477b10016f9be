"""A fake node that talks to a trainer over a socketpair, without a process or a network.

A trainer first sends `TrainerHello`. In each round, the node then sends a `Base`, which points to the Shared Base in
shared memory, and the trainer answers with `UpdateMade`, after writing its *update* (the base minus its trained
weights) to shared memory. `Stop` ends the run with a final base.

The trainer blocks while it waits for the node, so tests play the node's part in a thread, with `BackgroundScript`. The
suffix `_N` marks a flat vector of all weights, and `_F` one of a fragment, the part of them that one round averages.
"""

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace

import msgspec
import numpy as np
import torch
from torch import nn

from swarm.charter.manifest import Aggregation, Mean, Outer, Training
from swarm.diloco.handle import Swarm
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.node.training.link import TrainerEnd
from swarm.node.training.messages import (
    Account,
    Base,
    Busy,
    FromNode,
    FromTrainer,
    Idle,
    Progress,
    Score,
    Stop,
    TrainerHello,
    UpdateMade,
)
from swarm.node.training.shared_vectors import SharedVectors
from swarm.platform.memory import make_shared_fd
from swarm.vector.flatten import elements, gather, named_parameters, schema
from swarm.vector.grid import Fragments, Grid
from swarm.vector.stored import StoredVector
from tests.legacy_charters import legacy_charter
from tests.unit.charter.samples import signed_charter

_FROM_TRAINER = msgspec.json.Decoder(FromTrainer)
_CHUNK_ELEMENTS = 1000
_PLAIN_MEAN = Mean()
ROUND_LIMIT_S = 30.0
"""The longest time that the node tells the trainer to wait for a round."""

OuterStepFunction = Callable[[np.ndarray, np.ndarray, int], np.ndarray]
"""Computes the next base from a base, an update and the round's number."""


def flatten_weights(model: nn.Module) -> np.ndarray:
    """Return a copy of a model's weights as one float32 vector, in the order in which peers share them."""
    parameters = named_parameters(model)
    weights_N = np.empty(elements(schema(parameters.items())), np.float32)
    gather(parameters, weights_N)
    return weights_N


class FakeNode:
    """The node's end of one trainer's socket, driven by a script that runs in a thread."""

    def __init__(self, elements: int) -> None:
        self._socket, self._trainer_socket = socket.socketpair()
        self.trainer = TrainerEnd(self._trainer_socket)
        self._reader = self._socket.makefile("rb")
        self._shared_fd = make_shared_fd()
        self.shared = SharedVectors.lay_out(self._shared_fd, Fragments(Grid(elements, _CHUNK_ELEMENTS)))
        self.elements = elements
        self._bases = [StoredVector.zeros(self.shared.grid, self.shared.bases)]
        self.received: list[FromTrainer] = []
        """All messages from the trainer, in order, except `Progress` and `Busy`."""

    def send(self, message: FromNode) -> None:
        """Send a message. If it refers to a base, that is the one most recently stored with `store_base`."""
        if isinstance(message, Base | Score | Stop):
            message = msgspec.structs.replace(message, table=self._bases[-1].version.table)
        self._socket.sendall(msgspec.json.encode(message) + b"\n")

    def store_base(self, base_N: np.ndarray | float) -> None:
        """Store a base in shared memory, and keep all earlier ones. A number stands for that value in every weight."""
        values_N = np.broadcast_to(np.asarray(base_N, np.float32), self.elements)
        self._bases.append(StoredVector.of(self.shared.grid, values_N, self.shared.bases))

    def send_base(self, round_number: int, base_N: np.ndarray) -> None:
        """Tell the trainer to train for a round, starting from this base."""
        self.store_base(base_N)
        self.send(Base(round_number))

    def stop(self, base_N: np.ndarray, round_number: int) -> None:
        """Tell the trainer that the run has ended, with this base as the result of this round."""
        self.store_base(base_N)
        self.send(Stop(round_number, "the last round is done"))

    def receive(self) -> FromTrainer:
        """Wait for the next message other than `Progress` or `Busy`, and return it."""
        while True:
            message = _FROM_TRAINER.decode(self._reader.readline())
            if not isinstance(message, Progress | Busy):
                self.received.append(message)
                return message

    def receive_hello(self) -> None:
        """Wait for the message with which a trainer begins."""
        assert isinstance(self.receive(), TrainerHello), self.received

    def receive_update(self) -> np.ndarray:
        """Wait for the next update, and return a copy of it."""
        assert isinstance(self.receive(), UpdateMade), self.received
        return self.shared.update_F[:].copy()

    def wrap(self, model: nn.Module, inner: torch.optim.Optimizer, training: Training) -> SwarmOptimizer:
        """Connect a model and its optimizer to this node. This blocks until the first base has been loaded."""
        return SwarmOptimizer(model, inner, self.trainer, self.shared, training)

    def join(
        self,
        training: Training,
        state: Path,
        aggregation: Aggregation = _PLAIN_MEAN,
        chunk_elements: int = _CHUNK_ELEMENTS,
        outer: Outer | None = None,
    ) -> Swarm:
        """Return what `swarm.join` would give a script that this node serves."""
        charter = legacy_charter(2, elements=self.elements, chunk_elements=chunk_elements, aggregation=aggregation)
        charter = msgspec.structs.replace(charter, training=training, outer=outer or charter.outer)
        control = self._trainer_socket
        node_process = SimpleNamespace(control=control, shared_fd=self._shared_fd, file_fd=-1, close=control.close)
        return Swarm(node_process, signed_charter(charter), state=state)

    def serve(self, base_N: np.ndarray, **base_fields: object) -> list[np.ndarray]:
        """Play a swarm of one until the trainer's loop ends by itself, and return all bases, including the first.

        Every update is counted, and moves the base by half its length.
        """
        self.receive_hello()
        bases = [base_N]
        while True:
            round_number = len(bases)
            account = Account(counted_round=round_number - 1, round_limit_s=ROUND_LIMIT_S)
            self.store_base(bases[-1])
            self.send(Base(round_number, keeps_steps=True, account=account, **base_fields))
            if isinstance(self.receive(), Idle):
                return bases
            bases.append(bases[-1] - self.shared.update_F[:] / 2)

    @property
    def update_messages(self) -> list[UpdateMade]:
        """The message of each update that has been received."""
        return [message for message in self.received if isinstance(message, UpdateMade)]

    @property
    def tokens(self) -> list[int]:
        """The tokens of each update that has been received. A step whose loop reports none counts as one token."""
        return [message.tokens for message in self.update_messages]

    def die(self) -> None:
        """Close the socket, as the kernel does for a killed process."""
        self._reader.close()
        self._socket.close()

    def close(self) -> None:
        self.die()
        self._trainer_socket.close()


@dataclass
class BackgroundScript:
    """Runs `work` in a thread during a `with` block. Leaving the block waits for it, and raises its error, if any."""

    work: Callable[[], object]
    _error: list[BaseException] = field(default_factory=list)

    def __enter__(self) -> BackgroundScript:
        self._thread = threading.Thread(target=self._run)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._thread.join(30.0)
        assert not self._thread.is_alive(), "the node's script waits for something that never comes"
        if self._error:
            raise self._error[0]

    def _run(self) -> None:
        try:
            self.work()
        except BaseException as error:  # noqa: BLE001 - handed to the test
            self._error.append(error)


def play_rounds(node: FakeNode, base_N: np.ndarray, count: int, step: OuterStepFunction) -> list[np.ndarray]:
    """Play a swarm of one for `count` rounds with the outer step `step`, then send `Stop` and return the updates."""
    node.receive_hello()
    updates: list[np.ndarray] = []
    for round_number in range(1, count + 1):
        node.send_base(round_number, base_N)
        updates.append(node.receive_update())
        base_N = step(base_N, updates[-1], round_number)
    node.stop(base_N, count)
    return updates


def ignore_update(base_N: np.ndarray, update_N: np.ndarray, round_number: int) -> np.ndarray:
    """An outer step that leaves the base as it is."""
    return base_N


def apply_half_update(base_N: np.ndarray, update_N: np.ndarray, round_number: int) -> np.ndarray:
    """An outer step that moves the base halfway to the trainer's weights, so that the two can be told apart."""
    return (base_N - 0.5 * update_N).astype(np.float32)


def apply_whole_update(base_N: np.ndarray, update_N: np.ndarray, round_number: int) -> np.ndarray:
    """An outer step that makes the trainer's weights the next base."""
    return base_N - update_N


@contextmanager
def rounds_in_background(
    node: FakeNode, base_N: np.ndarray, *, rounds: int, outer_step: OuterStepFunction = apply_half_update
) -> Iterator[list[np.ndarray]]:
    """Run `play_rounds` in a thread. The list that this yields holds the trainer's updates once the block has ended."""
    updates: list[np.ndarray] = []
    with BackgroundScript(lambda: updates.extend(play_rounds(node, base_N, rounds, outer_step))):
        yield updates


@contextmanager
def serve_in_background(node: FakeNode, base_N: np.ndarray) -> Iterator[list[np.ndarray]]:
    """Run `FakeNode.serve` in a thread. The list that this yields holds all bases once the block has ended."""
    bases: list[np.ndarray] = []
    with BackgroundScript(lambda: bases.extend(node.serve(base_N))):
        yield bases
