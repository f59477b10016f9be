"""Keeps the figures of a run's public page up to date with the commit records in a state folder.

    records.py -> sums.py -> figures.py -> markup.py -> files, in a folder or served by server.py

`publishing.py` drives this pipeline. If the source is an invite, `mirror.py` first downloads the records.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import msgspec

from peers.running.credit.records import Records
from peers.running.credit.sums import Sums
from peers.tools.page.figures import Figures, State, figures_of
from peers.tools.page.pace import Pace
from swarm import events
from swarm.chain.run import Run
from swarm.charter.epochs import Rules
from swarm.clock import WallClock
from swarm.errors import ProtocolError, StateError
from swarm.governance.awaited import NOTHING_AWAITED
from swarm.net import wire
from swarm.storage.documents import DocumentStore, read_documents
from swarm.storage.name_registry import NameVerifier
from swarm.storage.tokens import TokensOnRecord
from swarm.telemetry.waiting import describe_absence
from swarm.telemetry.warnings import RUN_RESTS
from swarm.text.escaping import printable

_RECORDS_PER_BATCH = 200
"""The number of records that are read between two progress messages."""
_SAVE_EVERY_S = 60.0
_REPUBLISH_S = 60
"""Unchanged figures are published again after this time, because the page shows the minute of its last update."""
_TIMED_RECORDS = 16
"""The number of recent records whose times give the run's pace."""
OVERDUE = "Waiting for the next round, which is overdue"
NO_TRAINER = "Waiting for a machine that trains: none is online"


@dataclass(frozen=True)
class SourceStatus:
    """What the page's source knows about a run besides its records."""

    names: Sequence[wire.Sealed] = ()
    """The signed names that peers have chosen."""
    has_trainers: bool = True
    """False if the DHT shows no trainer."""
    last_round: int = wire.MAX_ROUND
    """The end of the chain. Later records in the folder have been rolled back, and do not count."""
    invite: str | None = None
    may_be_behind: bool = False
    """Whether the run may have rounds that the source cannot know about."""
    awaited: events.MembersAwaited = NOTHING_AWAITED


def refresh_interval_s(run: Run) -> float:
    """Return the time between two refreshes: a tenth of `round_seconds` within 1 to 30 seconds, or 10 if that is 0."""
    round_s = run.charter.training.round_seconds
    if not round_s:
        return 10.0
    return min(max(1.0, round_s / 10), 30.0)


def _describe_wait(status: SourceStatus, state: State, *, is_resting: bool) -> tuple[str, ...]:
    """Return the sentences on whom the run is waiting for."""
    if is_resting:
        return (f"Waiting for its founder: {RUN_RESTS}",)
    lines = describe_absence(status.awaited)
    if not lines and not status.has_trainers and not status.may_be_behind:
        lines = [NO_TRAINER]
    if not lines and state == "paused" and not status.may_be_behind:
        lines = [OVERDUE]
    return tuple(lines)


class FigureTracker:
    """Follows the records in one state folder, and computes the page's figures from them."""

    def __init__(self, run: Run, folder: Path, sums_path: Path, invite: str | None, wall_clock: WallClock) -> None:
        """Resume from the sums saved at `sums_path`, if there are any. Raises StateError."""
        self._records = Records(run, folder)
        self._tokens = TokensOnRecord(run.genesis.charter, self._records.store.load_record)
        self._sums_path = sums_path
        self._invite = invite
        self._wall_clock = wall_clock
        self._sums = Sums.load(sums_path, run.id)
        self._saved_digest = self._sums.now.digest
        self._saved_at_s = 0.0
        self._names = NameVerifier(run.id)
        self._documents: DocumentStore | None = None
        self._published: Figures | None = None
        self.can_strangers_vote = False
        """Whether anybody who has the invite can become a voter, as of the last refresh."""

    async def refresh(self, status: SourceStatus, report: Callable[[str], None]) -> Figures | None:
        """Read any new records, and return the figures, or None if they need no publishing. Raises StateError."""
        self._records.last_round = status.last_round
        while not await asyncio.to_thread(self._read_batch):
            report(f"reading the commit records: round {self._sums.now.round:,}")
        figures = await asyncio.to_thread(self._compute_figures, status)

        previous = self._published
        if previous is not None:
            is_recent = figures.updated - previous.updated < _REPUBLISH_S
            if is_recent and msgspec.structs.replace(figures, updated=previous.updated) == previous:
                return None
        self._published = figures
        return figures

    def _read_batch(self) -> bool:
        """Add some records to the sums, save those now and then, and return whether all records have been read."""
        is_done = self._sums.extend(self._records, _RECORDS_PER_BATCH)
        now_s = self._wall_clock()
        is_first_page = is_done and self._published is None
        is_due = is_first_page or now_s - self._saved_at_s >= _SAVE_EVERY_S
        if is_due and self._saved_digest != self._sums.now.digest:
            self._sums.save(self._sums_path)
            self._saved_digest = self._sums.now.digest
            self._saved_at_s = now_s
        return is_done

    def _read_documents(self, recorded_rules: Rules) -> DocumentStore:
        """Return the folder's governance documents. After the first time, only new ones are verified."""
        store = self._records.store
        if self._documents is None:
            self._documents = read_documents(self._records.run.genesis.rules, store.folder)
        elif (store.folder / "governance").is_dir():
            self._documents.follow_records(store.load_record, recorded_rules)
            self._documents.scan_folder()
        return self._documents

    def _compute_figures(self, status: SourceStatus) -> Figures:
        now_s = self._wall_clock()
        store = self._records.store
        try:
            recorded_rules = self._records.rules(self._sums.now.round)
        except ProtocolError as error:
            raise StateError(f"{store.folder}: {error}") from None
        rules = self._read_documents(recorded_rules).newest_after(recorded_rules)

        is_finished = 0 < recorded_rules.last_round <= self._sums.now.round  # with 0, the run has no last round
        pace = self._measure_pace(rules)
        state = "finished" if is_finished else self._unfinished_state(rules, status, pace, now_s)
        is_resting = state == "paused" and self._is_resting(rules)
        names = self._names.newest(status.names)
        figures = figures_of(self._sums, rules, names, state=state, invite=self._invite or status.invite, now_s=now_s)
        self.can_strangers_vote = rules.charter.volunteers_may_vote and not figures.is_over
        return msgspec.structs.replace(
            figures,
            may_be_behind=status.may_be_behind and not is_finished,
            waiting=() if figures.is_over else _describe_wait(status, state, is_resting=is_resting),
            is_resting=is_resting,
            is_blocked=state == "paused" and status.awaited.pauses,
            voters=self._records.count_voters(figures.round, recorded_rules),
            remaining_s=pace.remaining_s(rules, figures.round, figures.tokens),
            # Invitations are left out, because the invited have not agreed to be named.
            proposals=tuple(map(printable, status.awaited.proposals)),
        )

    def _measure_pace(self, rules: Rules) -> Pace:
        totals = self._sums.now
        numbers = range(1, totals.trained_round + 1)[-_TIMED_RECORDS:]
        saved_s = [time_s for time_s in map(self._records.saved_s, numbers) if time_s is not None]
        return Pace(
            training=rules.charter.training,
            round_tokens=self._tokens.of_round(totals.trained_round) if totals.trained_round else 0,
            tokens_per_s=totals.tokens_per_s,
            gaps_s=[later - earlier for earlier, later in pairwise(saved_s)],
        )

    def _is_resting(self, rules: Rules) -> bool:
        totals = self._sums.now
        return self._tokens.is_run_resting(rules, totals.round, totals.tokens)

    def _has_trained_during_rest(self, rules: Rules) -> bool:
        """Return whether the last round with updates came after the rest began, as those of a user's own loop do."""
        totals = self._sums.now
        tokens_before = totals.tokens - self._tokens.of_round(totals.trained_round)
        return self._tokens.is_run_resting(rules, totals.trained_round - 1, tokens_before)

    def _unfinished_state(self, rules: Rules, status: SourceStatus, pace: Pace, now_s: float) -> State:
        trained_round = self._sums.now.trained_round
        if now_s >= rules.charter.run.expires:
            return "expired"
        if not trained_round:
            return "waiting"
        if self._is_resting(rules) and not self._has_trained_during_rest(rules):
            return "paused"

        # Records have no time, so the age of the file stands in for it.
        saved_s = self._records.saved_s(trained_round)
        is_recent = saved_s is not None and now_s - saved_s < pace.overdue_s
        return "training" if status.has_trainers and is_recent and not status.awaited.pauses else "paused"
