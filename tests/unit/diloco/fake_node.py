"""A fake node that runs in a thread and talks to the trainer over a socketpair, without a process or a network."""

import socket
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace

import msgspec
import numpy as np
import torch
from torch import nn

from swarm.charter.manifest import Aggregation, Mean, Training
from swarm.diloco.handle import Swarm
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.node.lifecycle.spawn import make_shared_fd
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
from swarm.vector.flatten import elements, gather, named_parameters, schema
from swarm.vector.grid import Fragments, Grid
from swarm.vector.stored import StoredVector
from tests.simulation import make_charter
from tests.unit.charter.samples import signed_charter

_FROM_TRAINER = msgspec.json.Decoder(FromTrainer)
_CHUNK_ELEMENTS = 1000
_PLAIN = Mean()


def flatten_weights(model: nn.Module) -> np.ndarray:
    """A model's flat float32 [N] vector."""
    named = named_parameters(model)
    vector_N = np.empty(elements(schema(named.items())), np.float32)
    gather(named, vector_N)
    return vector_N


class FakeNode:
    """The node's end of one trainer's socket, driven by a script that runs in a thread."""

    def __init__(self, elements: int) -> None:
        self._socket, trainer = socket.socketpair()
        self.trainer = TrainerEnd(trainer)
        self._trainer_socket = trainer
        self._reader = self._socket.makefile("rb")
        self._shared_fd = make_shared_fd()
        self.shared = SharedVectors.lay_out(self._shared_fd, Fragments(Grid(elements, _CHUNK_ELEMENTS)))
        self.elements = elements
        self._bases = [StoredVector.zeros(self.shared.grid, self.shared.bases)]
        self.received: list[FromTrainer] = []
        """All messages but progress, in order."""

    def send(self, message: FromNode) -> None:
        """Send a message. If it refers to a base, that is the one most recently stored with `put`."""
        if isinstance(message, Base | Score | Stop):
            message = msgspec.structs.replace(message, table=self._bases[-1].version.table)
        self._socket.sendall(msgspec.json.encode(message) + b"\n")

    def store_base(self, base_N: np.ndarray | float) -> None:
        """Store a base in the shared store, and keep all earlier ones."""
        values_N = np.broadcast_to(np.asarray(base_N, np.float32), self.elements)
        self._bases.append(StoredVector.of(self.shared.grid, values_N, self.shared.bases))

    def send_base(self, round_number: int, base_N: np.ndarray) -> None:
        self.store_base(base_N)
        self.send(Base(round_number))

    def stop(self, base_N: np.ndarray, round_number: int) -> None:
        self.store_base(base_N)
        self.send(Stop(round_number, "the last round is done"))

    def receive(self) -> FromTrainer:
        """Return the next message other than `Progress` or `Busy`."""
        while True:
            message = _FROM_TRAINER.decode(self._reader.readline())
            if not isinstance(message, Progress | Busy):
                self.received.append(message)
                return message

    def receive_update(self) -> np.ndarray:
        """A copy of the next update, float32 [N]."""
        assert isinstance(self.receive(), UpdateMade), self.received
        return self.shared.update_F[:].copy()

    def wrap(self, model: nn.Module, inner: torch.optim.Optimizer, training: Training) -> SwarmOptimizer:
        return SwarmOptimizer(model, inner, self.trainer, self.shared, training)

    def join(
        self, training: Training, state: Path, aggregation: Aggregation = _PLAIN, chunk_elements: int = _CHUNK_ELEMENTS
    ) -> Swarm:
        """Returns what `swarm.join` would give a script that this node serves."""
        charter = make_charter(2, elements=self.elements, chunk_elements=chunk_elements, aggregation=aggregation)
        control = self._trainer_socket
        given = SimpleNamespace(control=control, shared_fd=self._shared_fd, file_fd=-1, close=control.close)
        return Swarm(given, signed_charter(msgspec.structs.replace(charter, training=training)), state=state)

    def serve(self, base_N: np.ndarray, **orders: object) -> list[np.ndarray]:
        """Plays a swarm of one that counts every update, until the loop has ended. Returns all bases."""
        assert isinstance(self.receive(), TrainerHello)
        bases = [base_N]
        while True:
            self.store_base(bases[-1])
            self.send(Base(len(bases), keeps_steps=True, account=Account(len(bases) - 1, 0, 30.0), **orders))
            if isinstance(self.receive(), Idle):
                return bases
            bases.append(bases[-1] - self.shared.update_F[:] / 2)

    @property
    def tokens(self) -> list[int]:
        """The tokens of each update that was heard."""
        return [message.tokens for message in self.received if isinstance(message, UpdateMade)]

    def die(self) -> None:
        """Closes the socket, as the kernel does for a killed process."""
        self._reader.close()
        self._socket.close()

    def close(self) -> None:
        self.die()
        self._trainer_socket.close()


@dataclass
class BackgroundScript:
    """A node's part of a conversation, run beside the test; `join` raises the script's error."""

    work: Callable[[], object]
    _error: list[BaseException] = field(default_factory=list)

    def __enter__(self) -> "BackgroundScript":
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


def play_rounds(
    node: FakeNode, base_N: np.ndarray, count: int, step: Callable[[np.ndarray, np.ndarray, int], np.ndarray]
) -> list[np.ndarray]:
    """Play a swarm of one for `count` rounds, then send Stop and return the updates.

    Each new base is `step(base, update, round)`.
    """
    assert isinstance(node.receive(), TrainerHello)
    updates: list[np.ndarray] = []
    for number in range(1, count + 1):
        node.send_base(number, base_N)
        updates.append(node.receive_update())
        base_N = step(base_N, updates[-1], number)
    node.stop(base_N, count)
    return updates
