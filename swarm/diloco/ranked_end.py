"""The trainer's side of the link to its node, for several ranks: the first rank speaks and listens for all."""

from collections.abc import Callable

import msgspec

from swarm.diloco.ranks import Ranks
from swarm.errors import NetworkError
from swarm.node.training.link import TrainerEnd
from swarm.node.training.messages import FromNode, FromTrainer, read_order

_GONE = b"gone"


class RankedEnd(TrainerEnd):
    """Every rank calls the same methods at the same time, and gets what the node has told the first one."""

    def __init__(self, end: TrainerEnd | None, ranks: Ranks) -> None:
        """`end` is the first rank's end of the link; None for the other ranks."""
        self._end = end
        self._ranks = ranks

    def send(self, message: FromTrainer) -> None:
        if self._end is not None:
            self._end.send(message)

    def receive(self) -> FromNode:
        message = self._heard(lambda end: end.receive())
        assert message is not None, "it waits for one"
        return message

    def wait(self, limit_s: float | None) -> FromNode | None:
        return self._heard(lambda end: end.wait(limit_s))

    def has_message(self, limit_s: float) -> bool:
        return self._ranks.broadcast(self._end is not None and self._end.has_message(limit_s))

    def _heard(self, hear: Callable[[TrainerEnd], FromNode | None]) -> FromNode | None:
        gone: NetworkError | None = None

        def look() -> bytes:
            nonlocal gone
            assert self._end is not None, "only rank 0 has a link to the node"
            try:
                message = hear(self._end)
            except NetworkError as error:
                gone = error
                return _GONE
            return b"" if message is None else msgspec.json.encode(message)

        word = self._ranks.broadcast_bytes(look)
        if word == _GONE:
            raise gone or NetworkError("the node process has ended; the first rank says why")
        return read_order(word) if word else None
