"""Shares the trainer's link to its node among several ranks.

Only the first rank has a socket to the node. It sends on behalf of all ranks and broadcasts whatever it receives, so
that `SwarmOptimizer` can run the same code on every rank.
"""

from collections.abc import Callable

import msgspec

from swarm.diloco.ranks import Ranks
from swarm.errors import NetworkError
from swarm.node.training.link import TrainerEnd
from swarm.node.training.messages import FromNode, FromTrainer, read_order

_NODE_GONE = b"gone:"
"""If the node has ended, the first rank broadcasts this and the cause instead of a message."""


class RankedEnd(TrainerEnd):
    """A link to the node on which every rank must make the same calls in the same order.

    `end` is the real link on the first rank, and None on the others.
    """

    def __init__(self, end: TrainerEnd | None, ranks: Ranks) -> None:
        self._link = end
        self._ranks = ranks

    def send(self, message: FromTrainer) -> None:
        if self._link is not None:
            self._link.send(message)

    def receive(self) -> FromNode:
        message = self._read_and_broadcast(lambda end: end.receive())
        assert message is not None, "it waits for one"
        return message

    def wait(self, limit_s: float | None) -> FromNode | None:
        return self._read_and_broadcast(lambda end: end.wait(limit_s))

    def has_message(self, limit_s: float) -> bool:
        return self._ranks.broadcast(self._link is not None and self._link.has_message(limit_s))

    def _read_and_broadcast(self, read: Callable[[TrainerEnd], FromNode | None]) -> FromNode | None:
        """Call `read` on the first rank, and return its message or raise its NetworkError on all ranks."""
        first_rank_error: NetworkError | None = None

        def read_on_first_rank() -> bytes:
            nonlocal first_rank_error
            assert self._link is not None, "only rank 0 has a link to the node"
            try:
                message = read(self._link)
            except NetworkError as error:
                # Raising here would leave the other ranks waiting for the broadcast.
                first_rank_error = error
                return _NODE_GONE + str(error).encode(errors="replace")
            return b"" if message is None else msgspec.json.encode(message)

        data = self._ranks.broadcast_bytes(read_on_first_rank)
        if first_rank_error is not None:
            raise first_rank_error
        if data.startswith(_NODE_GONE):
            raise NetworkError(data.removeprefix(_NODE_GONE).decode())
        return read_order(data) if data else None
