"""Writes snapshots of the state, and the residual, in the background while the next rounds train.

A committed round is safe without a checkpoint. Its record and results are on disk before the peer acts on it
(`swarm.round.attempts.shared_steps.commit`), and a restart replays them on the newest checkpoint. A checkpoint is
therefore written only when the peer leaves, and shortly before the rounds since the last one exceed `Run.kept_rounds`,
for which peers keep results. A peer that trains also stays within the budget of `write_budget.py`. If the disk cannot
keep up, the rounds wait for it.

A peer that does not vote may instead *defer* its writes (`deferred_writes.py`). It then saves no results, and
checkpoints only rarely, so it has to write one before its first vote.

The residual, which is what rounds have not yet taken of this peer's updates, is in no record. It is saved after each
round if the budget allows that, and otherwise only when the peer leaves. A crash before that write loses the residual,
just as it loses the current inner steps.

A short stop, such as one for a game, writes neither of them (`memory_checkpoint.py`).
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator

from swarm import events
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net.tasks import all_of
from swarm.storage import write_budget
from swarm.storage.deferred_writes import DeferredWrites
from swarm.storage.head import Head
from swarm.storage.memory_checkpoint import CheckpointMemory
from swarm.storage.residual import Residual, SavedResidual, read_saved_residual
from swarm.storage.store import Store
from swarm.storage.stored_chain import Archive
from swarm.vector.digest import state_leaves_async
from swarm.vector.grid import Buffer

_MARGIN_ROUNDS = 2
"""The number of rounds that writing a checkpoint may take before `keep` waits for it."""
# A leaving peer waits this long for its last writes, plus their time on a slow disk.
_MIN_EXIT_S = 30.0
_SLOWEST_DISK_BYTES_PER_S = 30e6


def default_interval_rounds(run: Run) -> int:
    """Return the number of rounds between two checkpoints, unless the write budget requires more."""
    return run.kept_rounds - _MARGIN_ROUNDS


def write_limit_s(size_bytes: int) -> float:
    """Return how long to wait for writes of this size."""
    return _MIN_EXIT_S + size_bytes / _SLOWEST_DISK_BYTES_PER_S


class _LatestOnlyQueue[T]:
    """A queue of items to write, in which a newer item replaces the one that is waiting.

    The queue owns its items, and calls `release` with each one after it has been written or replaced.
    """

    def __init__(self, release: Callable[[T], None] = lambda item: None) -> None:
        self._release = release
        self._waiting: T | None = None
        self.writing: T | None = None
        self._has_work = asyncio.Event()
        self.idle = asyncio.Event()
        """Set while no item is waiting or being written."""
        self.idle.set()

    def put(self, item: T) -> None:
        if self._waiting is not None:
            self._release(self._waiting)
        self._waiting = item
        self.idle.clear()
        self._has_work.set()

    async def run(self, write: Callable[[T], Awaitable[None]]) -> None:
        """Write each item with `write`, until cancelled."""
        while True:
            await self._has_work.wait()
            self._has_work.clear()
            if self._waiting is not None:
                self.writing = self._waiting
                self._waiting = None
                await write(self.writing)
                # This is not in a `finally`, since after a cancellation, the write's thread still reads the item.
                self._release(self.writing)
                self.writing = None
            if self._waiting is None:
                self.idle.set()


class Checkpoints:
    """Decides when one peer saves its state and residual. Writes are queued, and `run` performs them."""

    def __init__(
        self,
        run: Run,
        me: PeerId,
        store: Store,
        sink: events.Sink,
        *,
        may_defer: bool = False,
        memory: CheckpointMemory | None = None,
    ) -> None:
        """Take charge of a store.

        Args:
            may_defer: Whether writes are deferred until the peer turns out to be a voter.
            memory: Holds the checkpoint of a short stop. Without it, every stop is an ordinary one.
        """
        self._memory = memory
        self._run = run
        self._own_peer = me
        self._store = store
        store.keeps_initial_state = run.charter.has_unique_initial_weights
        self._sink = sink
        self._may_defer = may_defer
        store.deferred = DeferredWrites(is_active=may_defer and write_budget.allows_deferring(run.charter))
        self._voted_round: int | None = None
        """The round of the head at which this process was last a voter."""
        self._last_failure = ""
        """Why the disk last refused a checkpoint."""
        self._head_queue = _LatestOnlyQueue[Head](Head.release)
        self._memory_queue = _LatestOnlyQueue[Head](Head.release)
        self._residual_queue = _LatestOnlyQueue[Iterator[Buffer]]()
        self._last_residual_failed = False
        """Whether the disk refused the last residual. Only the first failure in a row is reported."""
        self._deferred_residual: tuple[Residual, int] | None = None
        """A residual that is saved only when the peer leaves, and the round after which it was last complete."""

    async def run(self) -> None:
        """Perform the queued writes until cancelled. Residuals have their own queue, so they never wait for a state."""
        await all_of(
            self._residual_queue.run(self._write_residual),
            self._head_queue.run(self._write_snapshot),
            self._memory_queue.run(self._keep_in_memory),
        )

    async def keep(self, head: Head, residual: Residual, carried_tokens: int) -> None:
        """Queue what a training peer should save after a round: its residual, and the head if a checkpoint is due.

        `carried_tokens` counts the tokens of the updates that missed their rounds and now wait in the residual.
        """
        charter = head.rules.charter
        if self._own_peer in head.voter_set.peers:
            self._voted_round = head.round
        is_deferring = self._should_defer(head)
        self._store.deferred.is_active = is_deferring

        residual_bytes = self._run.grid.elements  # one byte for each element
        if is_deferring or not write_budget.fits_every_round(charter, residual_bytes):
            if self._deferred_residual is None:
                # The coming rounds use up the saved residual, and no newer one will replace its file.
                self._store.drop_residual()
            self._deferred_residual = residual, head.round
        elif self._store.keeps_residual:
            self._deferred_residual = None
            self._residual_queue.put(residual.parts(head.round, carried_tokens))

        if is_deferring:
            await self.queue_head_if_due(head, write_budget.deferred_checkpoint_rounds(charter, self._run.state_bytes))
            return
        # A new voter writes its checkpoint while the round trains, so that its vote rarely has to wait.
        if not self.is_saved(head) and self._head_queue.idle.is_set():
            self.queue_head(head)
            return
        results_bytes = self._run.of_round(1).encoded_bytes_total
        await self.queue_head_if_due(
            head, write_budget.checkpoint_rounds(charter, self._run.state_bytes, results_bytes)
        )

    def _should_defer(self, head: Head) -> bool:
        if not self._may_defer or not write_budget.allows_deferring(head.rules.charter):
            return False
        # A voter that has missed a round soon votes again, and a checkpoint each time would cost more than the results.
        return self._voted_round is None or head.round - self._voted_round > self._run.kept_rounds

    def is_saved(self, head: Head) -> bool:
        """Return whether the disk leads to the head, because no round since the newest checkpoint was deferred."""
        unsaved_round = self._store.deferred.unsaved_round
        if unsaved_round is None:
            return True
        # Deferred results of the open round play no part in the head.
        needed_round = min(unsaved_round, head.round)
        return any(number >= needed_round for number in self._store.snapshots())

    async def ensure_saved(self, head: Head) -> None:
        """Write a checkpoint unless the disk leads to the head already. A cancellation does not stop the write.

        Raises:
            StateError: The disk refuses it.
        """
        if self.is_saved(head):
            return
        writing = self._head_queue.writing
        if writing is None or writing.round != head.round:
            self.queue_head(head)
        await self._head_queue.idle.wait()
        if not self.is_saved(head):
            raise StateError(f"the state of round {head.round} could not be saved: {self._last_failure}")

    async def prepare_to_vote(self, head: Head) -> None:
        """Stop deferring writes, and wait until the disk leads to the head. Raises as `ensure_saved`."""
        self._voted_round = head.round
        self._store.deferred.is_active = False
        await self.ensure_saved(head)
        self._store.deferred.unsaved_round = None

    async def queue_head_if_due(self, head: Head, min_rounds: int = 0) -> None:
        """Queue the head if a checkpoint is due, but at most every `min_rounds`. Wait if the disk has fallen behind."""
        interval_rounds = max(min_rounds, default_interval_rounds(self._run))

        # A head that is being written keeps its chunks, so every later round takes space for one more fragment.
        writing = self._head_queue.writing
        is_write_slow = writing is not None and head.round - writing.round >= _MARGIN_ROUNDS
        if is_write_slow or self._rounds_since_checkpoint(head) >= interval_rounds + _MARGIN_ROUNDS:
            await self._head_queue.idle.wait()

        if self._rounds_since_checkpoint(head) >= interval_rounds and self._head_queue.idle.is_set():
            self.queue_head(head)

    def queue_head(self, head: Head) -> None:
        """Queue a head, however recent the last checkpoint is. The queue takes its own pin."""
        self._head_queue.put(head.pin())

    def queue_unsaved(self, head: Head | None, carried_tokens: int) -> None:
        """Queue everything that is not saved yet, because the peer is leaving, perhaps in the middle of a round."""
        room_bytes = None if self._memory is None else self._memory.room_bytes()
        if room_bytes is not None:
            if head is not None and not self.is_saved(head):
                queue = self._memory_queue if self._run.state_bytes <= room_bytes else self._head_queue
                queue.put(head.pin())
            return

        if self._deferred_residual is not None and self._store.keeps_residual:
            # The residual is labelled with its own round, because it may not reflect the head's round yet. If it does
            # not, `restore_residual` finds this peer in that round's roster, and drops it.
            residual, round_number = self._deferred_residual
            self._residual_queue.put(residual.parts(round_number, carried_tokens))
        if head is not None:
            self.queue_head(head)

    @property
    def is_stop_short(self) -> bool:
        """Whether this peer's parent has announced a short stop."""
        return self._memory is not None and self._memory.room_bytes() is not None

    @property
    def exit_timeout_s(self) -> float:
        """How long a leaving peer waits for the writes of `queue_unsaved`. It is 0 if every round has saved enough."""
        if self._deferred_residual is None and self._store.deferred.unsaved_round is None:
            return 0.0
        size_bytes = self._run.state_bytes + self._run.grid.elements
        return write_limit_s(size_bytes)

    async def finish(self) -> None:
        """Wait until everything that was queued is on disk, or has been refused by the disk."""
        await self._residual_queue.idle.wait()
        await self._memory_queue.idle.wait()
        await self._head_queue.idle.wait()

    async def restore_residual(self, head: Head) -> SavedResidual:
        """Return the residual from when this peer last stopped, or an empty one if that is unusable at `head`."""
        store = self._store
        empty = SavedResidual(Residual(self._run.fragments, store.chunks))
        if store.load_residual(0, 0) is None:  # reading no bytes only tests whether the file exists
            return empty

        try:
            saved = await read_saved_residual(store.load_residual, self._run.fragments, store.chunks)
        except StateError as error:
            self._report_dropped(str(error))
            return empty
        if saved is None:
            self._report_dropped("its file is damaged")
            return empty

        if saved.round > head.round or self._may_have_been_counted(saved.round, head.round):
            self._report_dropped(f"it is that of round {saved.round}, and this peer is in round {head.round}")
            return empty
        return saved

    def _may_have_been_counted(self, saved_round: int, head_round: int) -> bool:
        """Return whether a round since the residual was saved may have included it, so that it would count twice."""
        if head_round - saved_round > self._run.kept_rounds:
            return True

        archive = Archive(self._run, self._store)
        try:
            for number in range(saved_round + 1, head_round + 1):
                decided = archive.committed(number)
                if decided is None or self._own_peer in decided.roster.index:
                    return True
        except ProtocolError:  # a record's file is damaged
            return True
        return False

    def _rounds_since_checkpoint(self, head: Head) -> int:
        return head.round - self._newest_snapshot

    @property
    def _newest_snapshot(self) -> int:
        snapshots = self._store.snapshots()
        return snapshots[0] if snapshots else 0

    async def _write_snapshot(self, state: Head) -> None:
        began_s = monotonic_s()
        try:
            if state.round not in self._store.snapshots():
                await self._check_intact(state)
                await self._store.save_snapshot(state.round, state.vectors)
            # The next round's record may be on disk already, for example if the peer was stopped in its commit.
            for (number, digest), results in self._store.deferred.results_after(state.round).items():
                await self._store.save_results(number, digest, [results])
        except StateError as error:
            self._last_failure = str(error)
            self._sink(events.CheckpointFailed(round=state.round, reason=str(error), newest=self._newest_snapshot))
            return
        self._sink(events.CheckpointSaved(round=state.round, seconds=monotonic_s() - began_s))

    async def _keep_in_memory(self, state: Head) -> None:
        assert self._memory is not None, "it has announced the short stop"
        try:
            await self._check_intact(state)
            kept = await asyncio.to_thread(self._memory.keep, state.round, state.vectors, self._store)
        except StateError:
            self.queue_head(state)
        else:
            self._sink(kept)

    async def _check_intact(self, state: Head) -> None:
        """Raise StateError if a bit has flipped, since a damaged checkpoint must not replace those needed to repair."""
        if not state.leaves:
            return
        leaves = await state_leaves_async(self._run.fragments.whole, state.vectors)
        if leaves != state.leaves:
            raise StateError("a bit of the state has flipped in memory; the next round of its fragment repairs it")

    async def _write_residual(self, parts: Iterator[Buffer]) -> None:
        try:
            await self._store.save_residual(parts)
        except StateError as error:
            if not self._last_residual_failed:
                self._sink(events.Note(text=f"what is left over of this peer's updates was not saved: {error}"))
            self._last_residual_failed = True
        else:
            self._last_residual_failed = False

    def _report_dropped(self, cause: str) -> None:
        self._sink(events.Note(text=f"what was left over of this peer's last updates is dropped: {cause}"))
