"""A thread that plays a trainer's node without a swarm: it answers every update with a base."""

import os
import socket
import threading
from types import TracebackType
from typing import Any, Self

import msgspec
import numpy as np

from swarm.charter.manifest import Reduce
from swarm.diloco.parameters import shared_parameters
from swarm.node.lifecycle.spawn import make_shared_fd
from swarm.node.training.link import TrainerEnd
from swarm.node.training.messages import Base, FromTrainer, Stop, TrainerHello, UpdateMade
from swarm.node.training.shared_vectors import SharedVectors
from swarm.vector.flatten import elements, gather, schema
from swarm.vector.grid import Fragments, Grid
from swarm.vector.stored import StoredVector

_FROM_TRAINER = msgspec.json.Decoder(FromTrainer)


class StandInNode:
    """Hello, then base and update for each round, then stop."""

    def __init__(self, model: Any, rounds: int) -> None:
        """Every base is the model as it is now."""
        self._rounds = rounds
        named = shared_parameters(model)
        self._socket, theirs = socket.socketpair()
        self._theirs = theirs
        self.trainer = TrainerEnd(theirs)
        count = elements(schema(named.items()))
        descriptor = make_shared_fd()
        self.shared = SharedVectors.lay_out(descriptor, Fragments(Grid(count, Reduce().chunk_elements)))
        os.close(descriptor)  # it is mapped
        base_N = np.empty(count, np.float32)
        gather(named, base_N)
        self._base_N = StoredVector.of(self.shared.grid, base_N, self.shared.bases)
        self._thread = threading.Thread(target=self._play)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None:
            self._theirs.close()
        self._thread.join()
        self._socket.close()
        self._theirs.close()

    def _play(self) -> None:
        with self._socket.makefile("rb") as lines:
            for line in lines:
                match _FROM_TRAINER.decode(line):
                    case TrainerHello():
                        self._send(Base(1))
                    case UpdateMade() as made if made.round < self._rounds:
                        self._send(Base(made.round + 1, keeps=True))
                    case UpdateMade():
                        self._send(Stop(self._rounds, "measured"))
                        return
                    case _:
                        continue

    def _send(self, message: Base | Stop) -> None:
        message = msgspec.structs.replace(message, table=self._base_N.version.table)
        self._socket.sendall(msgspec.json.encode(message) + b"\n")
