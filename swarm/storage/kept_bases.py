"""Keeps the Shared Base from before each version of a peer's data first counted, in case that data is withdrawn.

A *version* is a data set's content at one time, so adding a file makes a new one. Keeping a base writes no checkpoint.
The store only stops deleting the newest checkpoint before that round, and the results of the rounds in between, from
which `restorer.py` rebuilds the base. `STATE/kept-bases.json` lists these rounds.

A base serves for all data that came later too, at the price of more rounds to repeat. When there are too many, the one
that saves the fewest rounds is therefore given up. Bases that have seen withdrawn data go first, because the pending
retraining has to begin before them.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

import msgspec
from msgspec.structs import replace

from swarm import events
from swarm.chain.position import stored_digest
from swarm.chain.run import Run
from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.storage.disk import read_file, write_file
from swarm.storage.head import Head
from swarm.storage.history import DISK_SHARE
from swarm.storage.store import Store, is_pinned
from swarm.storage.stored_chain import Archive
from swarm.versioning import serialization

KEPT_BASES_NAME = "kept-bases.json"
MAX_KEPT_BASES = 8
FOR_WITHDRAWAL = "withdrawal"
"""The key of these bases in `Store.pinned`."""
_OWNER_ONLY = 0o600


class KeptBase(msgspec.Struct, frozen=True, kw_only=True):
    """A base that has seen none of this peer's updates from some versions of its data."""

    versions: tuple[str, ...]
    round: int
    snapshot: int | None
    """The checkpoint from which the base is replayed, or None if there was none or it has been given up."""
    next_record: str = ""
    """The hex digest of the next round's record, which has counted an update, and which a rollback may undo.

    It is empty until there is such a record, and so long the base moves on with the head.
    """

    @property
    def rounds(self) -> range:
        """The rounds whose files have to stay: the checkpoint's, and then those whose results are replayed."""
        return range(0) if self.snapshot is None else range(self.snapshot, self.round + 1)


def read_kept_bases(state: Path) -> list[KeptBase]:
    """Return the bases that a state folder keeps, oldest first. A damaged list counts as empty."""
    with suppress(msgspec.DecodeError, UnicodeDecodeError):
        return msgspec.json.decode(read_file(state / KEPT_BASES_NAME) or b"[]", type=list[KeptBase])
    return []


def pinned_rounds(bases: Sequence[KeptBase]) -> tuple[range, ...]:
    """Return the ranges for `Store.pinned` that protect these bases."""
    return tuple(base.rounds for base in bases if base.rounds)


def pinned_bytes(run: Run, ranges: Collection[range]) -> int:
    """Return the size of the files that these ranges of `Store.pinned` keep."""
    snapshots = {rounds.start for rounds in ranges}
    replayed_rounds = {number for rounds in ranges for number in rounds[1:]}
    results_bytes = run.of_round(1).encoded_bytes_total
    return len(snapshots) * run.state_bytes + len(replayed_rounds) * results_bytes


async def remove_unpinned(store: Store, snapshot: int) -> None:
    """Delete a given-up checkpoint now unless it is still needed, because a full disk takes no next checkpoint."""
    is_old = snapshot in store.snapshots()[store.kept_snapshots :]
    # The store decides about round 0, which it may keep as the initial state.
    if snapshot > 0 and is_old and not is_pinned(store, snapshot):
        await store.remove_snapshot(snapshot)


def _without_files(base: KeptBase) -> KeptBase:
    """Return the entry for a base that is no longer kept. It stays in the list, so that its versions are not new."""
    return replace(base, snapshot=None)


class KeptBases:
    """Decides which bases a training peer keeps. Call `update` before each round.

    Args:
        state: The folder for the list, or None to keep it only in memory.
        versions: The versions of the data that the peer trains on now.
        free_bytes: Returns the disk's free space.
        withdrawn_versions: The versions that may contain withdrawn data.
    """

    def __init__(
        self,
        run: Run,
        me: PeerId,
        store: Store,
        state: Path | None,
        versions: Collection[str],
        free_bytes: Callable[[], int],
        sink: events.Sink,
        *,
        withdrawn_versions: Collection[str] = (),
    ) -> None:
        self._run = run
        self._own_peer = me
        self._store = store
        self._state = state
        self._versions = frozenset(versions)
        self._withdrawn_versions = frozenset(withdrawn_versions)
        self._free_bytes = free_bytes
        self._sink = sink
        self._bases = [] if state is None else read_kept_bases(state)
        self._saved_bases = self._bases
        store.pinned[FOR_WITHDRAWAL] = pinned_rounds(self._bases)

    async def update(self, head: Head) -> None:
        """Keep the head if the open round may be the first to count some of the data, and stay within the limits."""
        snapshots = self._store.snapshots()
        # A checkpoint that was damaged or deleted must not take the place of one that exists.
        bases = [base if base.snapshot in snapshots else _without_files(base) for base in self._final_bases(head)]
        new_versions = self._versions.difference(version for base in bases for version in base.versions)
        given_up = self._give_up_excess(bases)
        if new_versions:
            snapshot = next((number for number in snapshots if number <= head.round), None)
            bases.append(KeptBase(versions=tuple(sorted(new_versions)), round=head.round, snapshot=snapshot))

        self._bases = bases
        self._store.pinned[FOR_WITHDRAWAL] = pinned_rounds(bases)
        with suppress(StateError):  # The rounds report a full disk, and the next one saves the list again.
            for base in given_up:
                await remove_unpinned(self._store, base.rounds.start)
            if self._state is not None and bases != self._saved_bases:
                await write_file(self._state / KEPT_BASES_NAME, [serialization.to_json(bases)], mode=_OWNER_ONLY)
                self._saved_bases = bases

    def _final_bases(self, head: Head) -> list[KeptBase]:
        """Return the bases after which this chain has counted an update. The others are to be replaced by the head."""
        bases = list(self._bases)
        if bases and not bases[-1].next_record:
            newest = bases.pop()
            if newest.round < head.round and self._was_counted(newest.round + 1):
                bases.append(replace(newest, next_record=self._digest_of(newest.round + 1)))
        # A rollback undoes the newest bases first. Their data then counts for the first time again.
        while bases and self._is_undone(bases[-1], head):
            bases.pop()
        return bases

    def _is_undone(self, base: KeptBase, head: Head) -> bool:
        """Return whether the head's chain lacks the round after a base. A damaged record is no proof of that."""
        return base.round >= head.round or self._digest_of(base.round + 1) not in ("", base.next_record)

    def _digest_of(self, round_number: int) -> str:
        """Return the hex digest of a round's record, or "" if it is missing or damaged."""
        return (stored_digest(self._store.load_record, round_number) or b"").hex()

    def _was_counted(self, round_number: int) -> bool:
        """Return whether a round has counted an update of this peer, or may have."""
        try:
            decided = Archive(self._run, self._store).committed(round_number)
        except ProtocolError:  # a damaged record
            return True
        return decided is None or decided.roster.index.get(self._own_peer) in decided.counted

    def _give_up_excess(self, bases: list[KeptBase]) -> list[KeptBase]:
        """Take the checkpoints from the least useful of `bases` until the rest fit the limits, and return those."""
        kept = [base for base in bases if base.rounds]
        if not kept:
            return []
        budget_bytes = DISK_SHARE * (self._free_bytes() + pinned_bytes(self._run, pinned_rounds(kept)))

        given_up: list[KeptBase] = []
        while len(kept) > MAX_KEPT_BASES or pinned_bytes(self._run, pinned_rounds(kept)) > budget_bytes:
            base = self._least_useful(kept, bases)
            kept.remove(base)
            bases[bases.index(base)] = _without_files(base)
            given_up.append(base)
            if base.round > 0:  # The run's server has the initial weights.
                text = (
                    f"the base of round {base.round} is no longer kept, to save disk space: withdrawing the data that "
                    "was added then may take the run further back"
                )
                self._sink(events.Note(text=text))
        return given_up

    def _least_useful(self, kept: Sequence[KeptBase], bases: Sequence[KeptBase]) -> KeptBase:
        """Return the base to give up among `kept`, which are those of `bases` that still have their files."""
        # Withdrawing a file makes a new version, whose base must not displace the one that the retraining needs.
        newest = kept[-1]
        earlier_versions = {version for base in bases if base.round < newest.round for version in base.versions}
        if earlier_versions & self._withdrawn_versions:
            return newest

        # Round 0 comes before the first base, because the run's server has the initial weights.
        rounds = [0, *(base.round for base in kept)]
        saved_rounds = [later - earlier for earlier, later in pairwise(rounds)]
        return kept[saved_rounds.index(min(saved_rounds))]
