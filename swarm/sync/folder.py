"""Reads and verifies the chain of records in a state folder, for exports, lineage, bundles and `watch`.

It only reads, so it is safe while the folder's peer is running. A peer that starts trusts its own records, but this
reader is stricter, and verifies every record from the charter on.
"""

from collections.abc import AsyncGenerator, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from weakref import WeakValueDictionary

from swarm.chain.position import ChainPosition
from swarm.chain.records import Decided
from swarm.chain.run import Run
from swarm.errors import LineageError
from swarm.storage.memory_store import MemoryStore
from swarm.storage.past_rounds import record_reader
from swarm.storage.stored_chain import StoredChain
from swarm.sync.client import ChainClient
from swarm.sync.records import RecordSource


@dataclass(frozen=True)
class VerifiedRound:
    """One round of a verified chain, with the chain's positions before and after it."""

    decided: Decided
    before: ChainPosition
    after: ChainPosition


_PROGRESS = "verifying the records of all rounds: {:,} of {:,}"
_VERIFIED_ROUNDS: WeakValueDictionary[bytes, VerifiedRound] = WeakValueDictionary()
"""The verified rounds still in use, by record, so that a command which reads a chain repeatedly verifies it once."""


class _CollectingChain(StoredChain):
    """A chain in memory that appends every new round to a list."""

    def __init__(self, run: Run, rounds: list[VerifiedRound]) -> None:
        super().__init__(run, MemoryStore(), end_of(run, rounds))
        self._verified_rounds = rounds

    async def add(self, decided: Decided) -> None:
        before = self.position
        await super().add(decided)
        verified_round = VerifiedRound(decided, before, self.position)
        self._verified_rounds.append(verified_round)
        _VERIFIED_ROUNDS[decided.record] = verified_round


def folder_source(state: Path, until: int, on_progress: Callable[[str], None] = lambda text: None) -> RecordSource:
    """Return a source of a state folder's records, up to round `until` or the first gap. It may raise StateError.

    `on_progress` is called with a line of progress after each record.
    """

    async def records(first: int) -> AsyncGenerator[bytes]:
        for number in range(first, until + 1):
            record = record_reader(state)(number)
            if record is None:
                return
            yield record
            on_progress(_PROGRESS.format(number, until))

    return records


def verify_folder(
    run: Run, state: Path, until: int | None = None, on_progress: Callable[[str], None] = lambda text: None
) -> list[VerifiedRound]:
    """Return a state folder's rounds from 1 to `until`, or all of them, each verified against the one before.

    Raises:
        LineageError: A record is missing, or its quorum did not sign it.
    """
    if until is None:
        until = last_record(state)
    rounds = _reuse_verified(run, state, until, on_progress)

    # Neither this source nor this chain ever suspends, so one `send` runs the coroutine to its end. Callers therefore
    # need no event loop, and may also be inside one.
    client = ChainClient(_CollectingChain(run, rounds))
    try:
        client.append_from(folder_source(state, until, on_progress)).send(None)
    except StopIteration as finished:
        fault = finished.value
    else:
        raise AssertionError("reading a folder has waited")

    if fault:
        raise LineageError(f"{state / 'records'}, round {len(rounds) + 1}: {fault}")
    if len(rounds) < until:
        raise LineageError(f"the record of round {len(rounds) + 1} is missing in {state / 'records'}")
    return rounds


def _reuse_verified(run: Run, state: Path, until: int, on_progress: Callable[[str], None]) -> list[VerifiedRound]:
    """Return the folder's first rounds, as far as this process has verified the very same records before."""
    load_record = record_reader(state)
    rounds: list[VerifiedRound] = []
    for number in range(1, until + 1):
        cached = _VERIFIED_ROUNDS.get(load_record(number) or b"")
        if cached is None or cached.before != end_of(run, rounds):
            break
        rounds.append(cached)
        on_progress(_PROGRESS.format(number, until))
    return rounds


def end_of(run: Run, rounds: Sequence[VerifiedRound]) -> ChainPosition:
    """Return the chain's position after these rounds, which must begin with round 1."""
    return rounds[-1].after if rounds else ChainPosition.genesis(run)


def last_record(state: Path) -> int:
    """Return the highest round that has a record in a state folder, or 0 if there is none."""
    folder = state / "records"
    if not folder.is_dir():
        return 0
    return max((int(path.name) for path in folder.iterdir() if path.name.isdecimal()), default=0)
