"""Keeps the states that proposed rollbacks name, because the founders may take days to sign one.

As in `swarm.storage.kept_bases`, this writes no checkpoint. The store only stops deleting the checkpoint before the
state, and the results in between. The board (`proposals.py`) is the only list of these states, so one is released when
its proposal expires, or when any restart takes effect.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from swarm import events
from swarm.chain.position import stored_digest
from swarm.chain.run import Run
from swarm.charter.proposal import Document
from swarm.charter.restart import Restart, SignedRestart
from swarm.errors import StateError
from swarm.governance.board import Board, read_stored_proposals
from swarm.round.context import Context
from swarm.storage.history import DISK_SHARE
from swarm.storage.kept_bases import pinned_bytes, remove_unpinned
from swarm.storage.store import Store

FOR_ROLLBACK = "rollback"
"""The key of these states in `Store.pinned`."""
MAX_KEPT_PER_FOUNDER = 2
"""Each founder's signatures keep this many states, so that a faulty one cannot displace those of the others."""
_CHECK_EVERY_S = 30.0


def pin_stored(store: Store, board_path: Path) -> None:
    """Protect the states of a stored board while a starting peer catches up, and cannot judge the board yet."""
    rollbacks = filter(None, map(_rollback_in, read_stored_proposals(board_path)))
    store.pinned[FOR_ROLLBACK] = tuple(_ranges_of(store, list(rollbacks)))


async def keep_pinned(ctx: Context, board: Board, free_bytes: Callable[[], int]) -> NoReturn:
    """Keep the states of the open proposals, as far as they fit into a share of the disk's `free_bytes`."""
    store = ctx.replica.store
    was_short_of_space = False
    while True:
        with suppress(StateError):  # The rounds report a failing disk.
            board.merge()
            wanted = _ranges_of(store, _rank_rollbacks(board))
            previous = store.pinned.get(FOR_ROLLBACK, ())
            kept = _within_budget(ctx.run, wanted, free_bytes() + pinned_bytes(ctx.run, previous))
            store.pinned[FOR_ROLLBACK] = kept

            is_short_of_space = len(kept) < len(wanted)
            if is_short_of_space and not was_short_of_space:
                text = "the disk is too full to keep the state for a proposed rollback: make room, or sign it soon"
                ctx.sink(events.Note(text=text, is_warning=True))
            was_short_of_space = is_short_of_space

            released = set(previous).difference(kept)
            for rounds in released:
                await remove_unpinned(store, rounds.start)
            if released:
                continue  # The board may have changed meanwhile.
        await board.changed.wait_within(_CHECK_EVERY_S)


def _rank_rollbacks(board: Board) -> list[Restart]:
    """Return the newest rollbacks that each founder has signed, those with the most signatures first."""
    proposed = [(_rollback_in(entry.documents), entry.signers) for entry in board.proposals()]
    rollbacks = [(restart, signers) for restart, signers in proposed if restart is not None]
    # The round at which a rollback was planned is signed, whereas anybody can post an old proposal again.
    rollbacks.sort(key=lambda entry: entry[0].round + entry[0].undoes, reverse=True)

    signatures = Counter[Restart]()
    for founder in board.rules.founder_keys:
        signed = [restart for restart, signers in rollbacks if founder in signers]
        signatures.update(signed[:MAX_KEPT_PER_FOUNDER])
    return [restart for restart, _ in signatures.most_common()]


def _rollback_in(documents: Sequence[Document]) -> Restart | None:
    first = documents[0]
    return first.restart if isinstance(first, SignedRestart) and first.restart.undoes else None


def _ranges_of(store: Store, rollbacks: Sequence[Restart]) -> list[range]:
    """Return the ranges for `Store.pinned` of those rollbacks whose record and checkpoint this peer has."""
    ranges: list[range] = []
    for restart in rollbacks:
        digest = stored_digest(store.load_record, restart.round)
        snapshot = next((number for number in store.snapshots() if number <= restart.round), None)
        if snapshot is not None and digest is not None and digest.hex() == restart.record:
            ranges.append(range(snapshot, restart.round + 1))
    return ranges


def _within_budget(run: Run, wanted: Sequence[range], available_bytes: int) -> tuple[range, ...]:
    """Return the wanted ranges that fit, preferring earlier ones."""
    kept: list[range] = []
    for rounds in wanted:
        if pinned_bytes(run, [*kept, rounds]) <= DISK_SHARE * available_bytes:
            kept.append(rounds)
    return tuple(kept)
