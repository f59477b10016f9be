"""Chooses the member that secure sums leave out after failures, under a charter with `aggregation.group_size`.

Masks hide who has spoilt a sum. So after a failed or rejected one, attempts leave out one member after another, until a
sum succeeds. This names nobody, because a spoiler can frame others. Each peer states its choice in its joins, and the
roster's majority applies (`swarm.reduce.grouping`). All peers then learn from what that roster achieves, which
keeps their choices together without anything being stored.

Most failures are accidents, so at first the member sits out only one round. If sums keep failing, it sits out four and
then sixteen. After that, another member takes its place for one attempt, so that nobody stays out for good unless the
sums fail without exception whenever it is in them.
"""

import hashlib
from collections.abc import Iterable, Set

from swarm.chain.records import Decided
from swarm.reduce.grouping import Grouping

_ROUNDS_LEFT_OUT = (1, 4, 16)
"""For how many rounds a member is left out after one, two, and more failures since the last sum of all members."""


class LeaveOneOut:
    """One peer's choice of the member to leave out."""

    def __init__(self) -> None:
        self._forget_failures()

    def _forget_failures(self) -> None:
        self.member = ""
        """The member that the next attempt should leave out, or "" for none."""
        self._failures = 0
        self._suspects = frozenset[str]()
        """The members that were in all of the failed sums."""
        self._succeeded_without = ""
        """The member without which the last sum has succeeded."""
        self._last_round: int | None = None
        """The last round for which that member is left out, unless another choice is being tried."""
        self._may_retry = False
        """Whether one failure without that member is still put down to an accident."""
        self._is_trying_another = False

    def note_record(self, decided: Decided, grouping: Grouping, lost: Set[int]) -> None:
        """Learn from a committed round with updates. `lost` holds the peers that this one has given up on in it."""
        failed = _peers_of_failed_groups(decided, grouping)
        if failed:
            self.note_failure(grouping, failed, lost)
        else:
            self._note_success(grouping)

    def note_failure(self, grouping: Grouping, failed: Iterable[int], lost: Set[int]) -> None:
        """Learn that the sums of the peers in `failed` were not completed, or were refused."""
        if self._may_retry and grouping.left_out == self._succeeded_without:
            self._may_retry = False
            return
        self._failures += 1
        self._last_round = None
        self._is_trying_another = False

        involved = _members(grouping, failed) - {grouping.left_out}
        self._suspects = self._suspects & involved if self._suspects else involved
        lost_members = _members(grouping, lost)

        def rank(member: str) -> tuple[bool, bool, bytes]:
            shuffled = hashlib.sha256(f"{grouping.roster.round}/{member}".encode()).digest()
            return member != self._succeeded_without, member not in lost_members, shuffled

        # If every suspect has had its turn, all members try together once more, and the search then begins anew.
        self.member = min(self._suspects, key=rank, default="")

    def _note_success(self, grouping: Grouping) -> None:
        if not grouping.left_out:
            self._forget_failures()
            return

        round_number = grouping.roster.round
        if self._is_trying_another and grouping.left_out != self._succeeded_without:
            self._forget_failures()  # the sum works with the member that was left out before
        level = min(max(1, self._failures), len(_ROUNDS_LEFT_OUT)) - 1
        rounds = _ROUNDS_LEFT_OUT[level]
        if self._last_round is None:
            self._last_round = round_number + rounds - 1

        self._succeeded_without = grouping.left_out
        self._suspects |= {grouping.left_out}
        self._may_retry = True
        self.member = grouping.left_out
        if round_number < self._last_round:
            return

        self._last_round = None
        self._is_trying_another = rounds == _ROUNDS_LEFT_OUT[-1]
        others = sorted(_members(grouping, grouping.contributors))
        self.member = others[round_number // rounds % len(others)] if self._is_trying_another else ""


def _members(grouping: Grouping, indices: Iterable[int]) -> frozenset[str]:
    return frozenset(grouping.roster.participants[index].member for index in indices)


def _peers_of_failed_groups(decided: Decided, grouping: Grouping) -> set[int]:
    """Return the peers of the groups whose sum a record rejects, or lacks in any chunk."""
    counted_sets = [decided.roster.contributors(bitmap) for bitmap in set(decided.value.contributors)]
    failed: set[int] = set()
    for leaf in grouping.leaves:
        group = leaf & grouping.contributors
        is_lacking = any(group.isdisjoint(counted) for counted in counted_sets)
        if grouping.may_open(group, group) and (is_lacking or decided.value.is_rejected):
            failed |= leaf
    return failed
