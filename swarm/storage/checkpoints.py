"""Writes checkpoints and residuals in the background, while the next rounds train.

A committed round is safe without a checkpoint. Before a peer acts on the round, its record and results are on disk
(`swarm.round.shared_steps.commit`), and a restart replays them on the newest checkpoint. So a checkpoint is written
only when the rounds to replay are nearly as many as other peers keep results of. A peer that trains also keeps to the
budget of `swarm.storage.write_budget`. Another checkpoint is written when the peer leaves. If the disk is slow, `keep`
waits.

The residual is in no record. It is saved after each round if the budget allows that, and else when the peer leaves. A
crash before that write loses the residual, as it loses the current inner steps.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from typing import Generic, TypeVar

from swarm import events
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net.tasks import all_of
from swarm.storage import write_budget
from swarm.storage.head import Head
from swarm.storage.residual import Residual, SavedResidual, read_saved_residual
from swarm.storage.store import Store
from swarm.storage.stored_chain import Archive
from swarm.vector.digest import state_leaves_async
from swarm.vector.grid import Buffer

_MARGIN_ROUNDS = 2
"""Rounds that writing a checkpoint may take before `keep` waits for it."""
_MIN_EXIT_S, _SLOWEST_DISK_BYTES_PER_S = 30.0, 30e6

T = TypeVar("T")


def usual_rounds(run: Run) -> int:
    """Rounds from one checkpoint to the next, unless the budget of writes asks for more."""
    return run.kept_rounds - _MARGIN_ROUNDS


class _Newest(Generic[T]):
    """Writes one item at a time. A newer item replaces the one that waits. `release` gets each item in the end."""

    def __init__(self, release: Callable[[T], None] = lambda item: None) -> None:
        self._release = release
        self._next: T | None = None
        self.writing: T | None = None
        self._work = asyncio.Event()
        self.at_rest = asyncio.Event()
        """Set while nothing waits and nothing is being written."""
        self.at_rest.set()

    def put(self, item: T) -> None:
        if self._next is not None:
            self._release(self._next)
        self._next = item
        self.at_rest.clear()
        self._work.set()

    async def write_by(self, write: Callable[[T], Awaitable[None]]) -> None:
        """Writes each item with `write`, until cancelled."""
        while True:
            await self._work.wait()
            self._work.clear()
            if self._next is not None:
                self.writing, self._next = self._next, None
                await write(self.writing)
                self._release(self.writing)  # not after a cancellation: the thread of that write reads on
                self.writing = None
            if self._next is None:
                self.at_rest.set()


class Checkpoints:
    """One peer's checkpoints. `run` is a task of its own; `keep` hands it what to write."""

    def __init__(self, run: Run, me: PeerId, store: Store, sink: events.Sink) -> None:
        self._run = run
        self._me = me
        self._store = store
        store.keeps_initial_state = run.charter.model.is_from_folder
        self._sink = sink
        self._states = _Newest[Head](Head.release)
        self._residuals = _Newest[Iterator[Buffer]]()
        self._is_refused = False
        """Whether the disk refused the last residual. Only the first refusal is reported."""
        self._unsaved: tuple[Residual, int] | None = None
        """A residual that is saved at the end only, and the round after which it was last complete."""

    async def run(self) -> None:
        """Writes everything that `keep` hands over, until cancelled. No residual waits for a snapshot."""
        await all_of(self._residuals.write_by(self._write_residual), self._states.write_by(self._write_snapshot))

    async def keep(self, head: Head, residual: Residual, carried_tokens: int) -> None:
        """Hands over the residual after a round, and the head if a checkpoint is due; `run` writes them."""
        run, charter = self._run, head.rules.charter
        if not write_budget.fits_every_round(charter, run.grid.elements):
            if self._unsaved is None:
                self._store.drop_residual()  # the coming rounds count it, and no newer one replaces it
            self._unsaved = residual, head.round
        elif self._store.keeps_residual:
            self._unsaved = None
            self._residuals.put(residual.parts(head.round, carried_tokens))
        results_bytes = run.of_round(1).encoded_bytes_total
        await self.keep_head(head, write_budget.checkpoint_rounds(charter, self._run.state_bytes, results_bytes))

    async def keep_head(self, head: Head, least_rounds: int = 0) -> None:
        """Hands over the head if a checkpoint is due."""
        every_rounds = max(least_rounds, usual_rounds(self._run))
        # A head that is being written keeps its chunks, so each later round takes room for one more fragment.
        is_old = self._states.writing is not None and head.round - self._states.writing.round >= _MARGIN_ROUNDS
        if is_old or head.round - self._newest >= every_rounds + _MARGIN_ROUNDS:
            await self._states.at_rest.wait()
        if head.round - self._newest >= every_rounds and self._states.at_rest.is_set():
            self.keep_state(head)

    def keep_last(self, head: Head | None, carried_tokens: int) -> None:
        """Hands over everything that is not saved yet. Rounds have ended, perhaps in the middle of one."""
        if self._unsaved is not None and self._store.keeps_residual:
            # Not the head's round: that may be unsettled. `restore_residual` then finds this peer in its roster.
            residual, round_number = self._unsaved
            self._residuals.put(residual.parts(round_number, carried_tokens))
        if head is not None:
            self.keep_state(head)

    @property
    def last_limit_s(self) -> float:
        """Seconds for which a peer that leaves waits for `keep_last`'s writes; 0 if each round has saved enough."""
        size_bytes = self._run.state_bytes + self._run.grid.elements
        return 0.0 if self._unsaved is None else _MIN_EXIT_S + size_bytes / _SLOWEST_DISK_BYTES_PER_S

    def keep_state(self, head: Head) -> None:
        """Hands over a head, however new the last checkpoint is."""
        self._states.put(head.pin())

    async def finish(self) -> None:
        """Waits until everything handed over is on disk, or was refused by the disk."""
        await self._residuals.at_rest.wait()
        await self._states.at_rest.wait()

    async def restore_residual(self, head: Head) -> SavedResidual:
        """The residual from when this peer last stopped; an empty one if the file does not fit `head`."""
        store, fragments = self._store, self._run.fragments
        nothing = SavedResidual(Residual(fragments, store.chunks))
        if store.load_residual(0, 0) is None:
            return nothing
        try:
            found = await read_saved_residual(store.load_residual, fragments, store.chunks)
            cause = "its file is damaged" if found is None else ""
        except StateError as error:
            found, cause = None, str(error)
        if found is not None and (found.round > head.round or self._may_have_been_counted(found.round, head.round)):
            cause = f"it is that of round {found.round}, and this peer is in round {head.round}"
        if found is None or cause:
            self._say(f"what was left over of this peer's last updates is dropped: {cause}")
            return nothing
        return found

    @property
    def _newest(self) -> int:
        return next(iter(self._store.snapshots()), 0)

    async def _write_snapshot(self, state: Head) -> None:
        began_s = monotonic_s()
        try:
            if state.round not in self._store.snapshots():
                await self._check(state)
                await self._store.save_snapshot(state.round, state.vectors)
        except StateError as error:
            self._sink(events.CheckpointFailed(round=state.round, reason=str(error), newest=self._newest))
            return
        self._sink(events.CheckpointSaved(round=state.round, seconds=monotonic_s() - began_s))

    async def _check(self, state: Head) -> None:
        """Raises StateError for a flipped bit: a damaged checkpoint must not replace those that a repair needs."""
        if state.leaves and tuple(await state_leaves_async(self._run.fragments.whole, state.vectors)) != state.leaves:
            raise StateError("a bit of the state has flipped in memory; the next round of its fragment repairs it")

    async def _write_residual(self, parts: Iterator[Buffer]) -> None:
        try:
            await self._store.save_residual(parts)
        except StateError as error:
            if not self._is_refused:
                self._say(f"what is left over of this peer's updates was not saved: {error}")
            self._is_refused = True
        else:
            self._is_refused = False

    def _may_have_been_counted(self, after: int, last: int) -> bool:
        """Whether a round after `after`, up to `last`, may hold this peer's update, and the residual with it."""
        if last - after > self._run.kept_rounds:
            return True
        since = map(Archive(self._run, self._store).committed, range(after + 1, last + 1))
        try:
            return any(decided is None or self._me in decided.roster.index for decided in since)
        except ProtocolError:  # a record's file is damaged
            return True

    def _say(self, text: str) -> None:
        self._sink(events.Note(text=text))
