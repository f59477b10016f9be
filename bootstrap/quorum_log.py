"""Tells the operator of a plain bootstrap node when the run has lost its quorum, and how it can continue.

Such a node makes no attempts at rounds, so it can only compare the voters with the announcements in the DHT.
"""

from collections.abc import Callable, Collection

from swarm import events
from swarm.chain.voter_set import VoterSet
from swarm.net import wire
from swarm.telemetry.waiting import HOW_TO_REGAIN_QUORUM

_LOST = f"too few voters are online. {HOW_TO_REGAIN_QUORUM}"
_MAY_BE_LOST = f"if rounds have stopped, too few voters may be online. {HOW_TO_REGAIN_QUORUM}"
_REGAINED = "enough voters are online again"


class QuorumLog:
    """Logs one line each time that the quorum is lost or regained."""

    def __init__(self, log: Callable[[str], None]) -> None:
        self._log = log
        self._warning = ""
        """The line that describes the current lack of voters, or "" if there is none."""
        self._has_seen_rounds = False

    def update(
        self, awaited: events.MembersAwaited, announcements: Collection[wire.Announcement], voter_set: VoterSet | None
    ) -> None:
        """Log what has changed. `voter_set` is None if the node keeps no records."""
        # Before the first record, members are absent because they have not joined yet.
        self._has_seen_rounds |= any(entry.round > 1 for entry in announcements)
        if awaited.missing_voters:
            return  # The line on these members already says how to continue.

        if voter_set is None:
            is_anybody_missing = bool(awaited.absent) or not announcements
            warning = _MAY_BE_LOST if self._has_seen_rounds and is_anybody_missing else ""
        else:
            online = {entry.peer for entry in announcements if entry.phase != "leaving"}
            warning = "" if voter_set.rule.may_close(online) else _LOST

        if warning and warning != self._warning:
            self._log(warning)
        elif not warning and self._warning == _LOST:
            self._log(_REGAINED)
        self._warning = warning
