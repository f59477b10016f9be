"""Decides from whom an owner accepts the sum of another branch of the plan, such as another region.

Peers average in a tree of groups (`plan.py`). A sender's *branch* is the largest group that contains it but not the
receiver. Only the branch's owner of a chunk may send its sum, or an *heir*, one of the substitutes that take over in a
fixed order, once all owners before it are lost. This keeps any other peer from replacing its region's sum.

An heir may learn of an owner's failure before the receiver does. The receiver then defers the heir's frame, one for
each sender and chunk, until it has lost the earlier owners too. At the chunk's deadline, the frames that are still
deferred count in the order of the heirs.
"""

import itertools
from collections.abc import Callable, Iterator, Set

from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.reduce.attempt import Attempt
from swarm.reduce.open_sums import OpenSums
from swarm.vector.threads import on_loop

BranchFrame = wire.Sum | wire.GetReduced
"""A branch's sum, or a request for the result, which implies that no sum will come."""


class BranchSenders:
    """Passes the frames of other branches to one owner's open sums, once it is their senders' turn.

    In all methods, `scope` is the set of peers whose updates may be in the chunk's open sum.
    """

    def __init__(self, attempt: Attempt, open_sums: OpenSums) -> None:
        self.on_suspect: Callable[[int], None] = lambda index: None
        """Called with each owner that may have failed, because one of its heirs has sent a sum."""
        self._attempt = attempt
        self._open_sums = open_sums
        self._deferred: dict[int, dict[int, BranchFrame]] = {}
        """Frames that arrived before their sender's turn, by chunk and sender."""

    def receive(self, sender: int, chunk: int, frame: BranchFrame, scope: Set[int]) -> None:
        """Count a frame if it is the sender's turn, and defer it otherwise.

        Raises:
            ProtocolError: The sum includes peers that its sender can never represent, or it is not a valid mean.
        """
        if isinstance(frame, wire.Sum):
            contributors = frozenset(self._attempt.roster.contributors(frame.contributors))
            if not contributors or not contributors <= self._represented_by(sender, chunk):
                raise ProtocolError("a sum of peers that its sender does not speak for")

        if self._has_turn(sender, chunk, scope):
            self._count(sender, chunk, frame)
            return

        if isinstance(frame, wire.Sum):
            frame = self._open_sums.copy_for_later(frame)
        self._deferred.setdefault(chunk, {}).setdefault(sender, frame)
        if isinstance(frame, wire.Sum):
            for owner in self._predecessors(sender, chunk):
                on_loop(self.on_suspect, owner)

    def count_deferred(self, chunk: int, scope: Set[int], *, is_last: bool = False) -> None:
        """Count the deferred frames whose senders now have their turn, or with `is_last`, all that are within scope."""
        deferred = self._deferred.get(chunk, {})

        def rank_as_heir(sender: int) -> int:
            # A sender that is no owner at all has every owner as a predecessor, so it comes last.
            return len(list(self._predecessors(sender, chunk)))

        for sender in sorted(deferred, key=rank_as_heir):
            if self._has_turn(sender, chunk, scope) or (is_last and self._branch(sender) <= scope):
                self._count(sender, chunk, deferred.pop(sender))

    def discard(self, chunk: int) -> None:
        """Drop the deferred frames of a chunk that has its result."""
        self._deferred.pop(chunk, None)

    def _has_turn(self, sender: int, chunk: int, scope: Set[int]) -> bool:
        """Return whether the sender's branch is within scope, and all owners that precede the sender are lost."""
        if not self._branch(sender) <= scope:
            return False
        return all(map(self._open_sums.is_lost, self._predecessors(sender, chunk)))

    def _count(self, sender: int, chunk: int, frame: BranchFrame) -> None:
        """Add the frame's sum, if it has one, and stop waiting for everyone whom the sender represents."""
        if isinstance(frame, wire.Sum):
            contributors = frozenset(self._attempt.roster.contributors(frame.contributors))
            self._open_sums.add_sum(contributors, frame)

        represented = self._represented_by(sender, chunk)
        if not represented:
            represented = (sender,)
        self._open_sums.settle(chunk, represented)

    def _branch(self, sender: int) -> frozenset[int]:
        return self._attempt.plan.branch(self._attempt.index, sender)

    def _predecessors(self, sender: int, chunk: int) -> Iterator[int]:
        """Return the owners of a chunk in the sender's branch that come before the sender."""
        owners = self._attempt.plan.branch_owners(self._attempt.index, sender, chunk)
        return itertools.takewhile(lambda owner: owner != sender, owners)

    def _represented_by(self, sender: int, chunk: int) -> frozenset[int]:
        return self._attempt.plan.represented_by(self._attempt.index, sender, chunk)
