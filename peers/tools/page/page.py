"""Makes the page of a state folder, again and again.

    records -> sums.py -> figures.py -> markup.py -> files, in a folder or at server.py

`publishing.py` drives this. For an invite, its `Mirror` fills such a folder first.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from peers.tools.page.figures import Figures, State, figures_of
from peers.tools.page.sums import Records, Sums
from swarm.chain.run import Run
from swarm.charter.epochs import Rules
from swarm.charter.holdings import newest_of
from swarm.clock import WallClock
from swarm.errors import ProtocolError, StateError
from swarm.net import wire
from swarm.storage.name_book import Names

_AT_ONCE = 200
"""Records that are read between two reports of progress."""
_SAVE_EVERY_S = 60.0
_PAUSED_ROUNDS, _MIN_PAUSE_S, _UNTIMED_PAUSE_S = 3, 60.0, 1800.0
_SHOWN_S = 60
"""The page names the minute of its making."""


@dataclass(frozen=True)
class SourceStatus:
    """The facts that a source has beside its records."""

    names: Sequence[wire.Sealed] = ()
    has_trainers: bool = True
    """False if the DHT shows none."""
    last_round: int = wire.MAX_ROUND
    """Later records in the folder do not count: founders have taken them back."""
    invite: str | None = None
    may_be_behind: bool = False
    """True if the run may have rounds that the source cannot know."""


def refresh_interval_s(run: Run) -> float:
    """Seconds from one refresh to the next."""
    return min(max(1.0, run.charter.training.round_seconds / 10 or 10.0), 30.0)


class Page:
    """The figures of one state folder."""

    def __init__(self, run: Run, folder: Path, kept: Path, invite: str | None, wall_clock: WallClock) -> None:
        """`kept` is the file for the sums. Raises StateError."""
        self._records = Records(run, folder)
        self._kept = kept
        self._invite = invite
        self._wall_clock = wall_clock
        self._sums = Sums.load(kept, run.id)
        self._saved = self._sums.now.digest, 0.0
        self._names = Names(run.id)
        self._last: Figures | None = None

    async def refresh(self, heard: SourceStatus, say: Callable[[str], None]) -> Figures | None:
        """The figures, if they have changed. Reads only new records. Raises StateError."""
        self._records.last_round = heard.last_round
        while not await asyncio.to_thread(self._extend):
            say(f"reading the commit records: round {self._sums.now.round:,}")
        figures, last = await asyncio.to_thread(self._figures, heard), self._last
        is_recent = last is not None and figures.updated - last.updated < _SHOWN_S
        if last is not None and is_recent and msgspec.structs.replace(figures, updated=last.updated) == last:
            return None
        self._last = figures
        return figures

    def _extend(self) -> bool:
        is_done = self._sums.extend(self._records, _AT_ONCE)
        (digest, saved_s), now_s = self._saved, self._wall_clock()
        is_due = now_s - saved_s >= _SAVE_EVERY_S or (is_done and self._last is None)
        if is_due and digest != self._sums.now.digest:
            self._sums.save(self._kept)
            self._saved = self._sums.now.digest, now_s
        return is_done

    def _figures(self, heard: SourceStatus) -> Figures:
        records, now_s = self._records, self._wall_clock()
        documents = records.store.load_documents() if (records.store.folder / "governance").is_dir() else ()
        try:
            on_record = records.rules(self._sums.now.round)
        except ProtocolError as error:
            raise StateError(f"{records.store.folder}: {error}") from None
        rules = newest_of(on_record, documents)
        is_over = 0 < on_record.last_round <= self._sums.now.round
        state = "finished" if is_over else self._state(rules, heard, now_s)
        names = self._names.newest(heard.names)
        figures = figures_of(self._sums, rules, names, state=state, invite=self._invite or heard.invite, now_s=now_s)
        return msgspec.structs.replace(figures, may_be_behind=heard.may_be_behind and not is_over)

    def _state(self, rules: Rules, heard: SourceStatus, now_s: float) -> State:
        charter, now = rules.charter, self._sums.now
        if now_s >= charter.run.expires:
            return "expired"
        if not now.trained_round:
            return "waiting"
        # Records have no time, so the age of the file stands in.
        pause_s = max(_PAUSED_ROUNDS * charter.training.round_seconds or _UNTIMED_PAUSE_S, _MIN_PAUSE_S)
        saved_s = self._records.saved_s(now.trained_round)
        return "training" if heard.has_trainers and saved_s is not None and now_s - saved_s < pause_s else "paused"
