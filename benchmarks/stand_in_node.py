"""A thread that plays a trainer's node for one round, without a swarm: it gives a base and takes the update."""

import os
import socket
import threading
from types import TracebackType
from typing import Any, Self

import msgspec

from swarm.clock import process_s
from swarm.diloco.optimizer import shared_parameters
from swarm.node.link import TrainerEnd
from swarm.node.messages import Base, FromNode, FromTrainer, Stop, TrainerHello, UpdateMade
from swarm.node.shared import SharedVectors
from swarm.node.spawn import make_shared_fd
from swarm.vector.flatten import elements, gather, schema

_FROM_TRAINER = msgspec.json.Decoder(FromTrainer)


class StandInNode:
    """One round: hello, base, update, stop."""

    def __init__(self, model: Any) -> None:
        """The base is the model as it is."""
        named = shared_parameters(model)
        self._socket, theirs = socket.socketpair()
        self._theirs = theirs
        self.trainer = TrainerEnd(theirs)
        count = elements(schema(named.items()))
        descriptor = make_shared_fd()
        self.shared = SharedVectors(descriptor, count)
        os.close(descriptor)  # it is mapped
        gather(named, self.shared.base_N)
        self.took_s = 0.0
        """Seconds from the base to the update."""
        self.tokens = 0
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
                        began_s = process_s()
                        self._send(Base(1))
                    case UpdateMade() as made:
                        self.took_s, self.tokens = process_s() - began_s, made.tokens
                        self._send(Stop(1, "measured"))
                        return
                    case _:
                        continue

    def _send(self, message: FromNode) -> None:
        self._socket.sendall(msgspec.json.encode(message) + b"\n")
