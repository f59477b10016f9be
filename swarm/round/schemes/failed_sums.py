"""Tells `LeaveOneOut` once about each failed attempt and each record of a run that masks in groups."""

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.reduce.grouping import divide_roster
from swarm.reduce.reduction import Reduction
from swarm.reduce.secure.sums import MaskedSums
from swarm.round.replica import Replica
from swarm.round.schemes.leave_one_out import LeaveOneOut


class FailedSums:
    """One peer's memory of the secure sums that have failed. In its methods, `reduction` is the peer's latest one."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._leave_one_out = LeaveOneOut()
        self._noted_failure: bytes | None = None
        """The digest of the last roster whose failure `_leave_one_out` has learnt of."""
        self._noted_round = replica.head.round
        """The last round whose record it has learnt from."""

    def member_to_leave_out(self, run: Run, reduction: Reduction | None) -> str:
        """Return the member that this peer's next join asks the sums to do without, which is usually none."""
        # A peer joins a round again only if its last attempt has failed.
        roster = None if reduction is None else reduction.roster
        if roster is not None and roster.round == self._replica.round and roster.digest != self._noted_failure:
            self._noted_failure = roster.digest
            lost = _lost_in(roster, reduction)
            self._leave_one_out.note_failure(divide_roster(run, roster), roster.index.values(), lost)
        return self._leave_one_out.member

    def learn_from_record(self, run: Run, reduction: Reduction | None) -> None:
        """Note whose sums the head's record has or lacks."""
        round_number = self._replica.head.round
        if round_number == self._noted_round:
            return
        self._noted_round = round_number
        decided = self._replica.archive.committed(round_number)
        if decided is not None and not decided.value.is_empty:
            lost = _lost_in(decided.roster, reduction)
            self._leave_one_out.note_record(decided, divide_roster(run, decided.roster), lost)


def _lost_in(roster: Roster, reduction: Reduction | None) -> frozenset[int]:
    """Return the peers that this one has given up on in a roster's secure sums."""
    if reduction is None or reduction.roster.digest != roster.digest or not isinstance(reduction.sums, MaskedSums):
        return frozenset()
    return reduction.sums.driver.blamed or frozenset(roster.index[peer] for peer in reduction.failed_owners)
