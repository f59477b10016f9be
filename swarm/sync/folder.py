"""Gives a state folder's records to the chain client, for exports, lineage, bundles and `watch`.

Reads only, also while the folder's peer runs. A starting peer trusts its own records and asks the swarm for the rest.
This reader is stricter: it verifies each record from the charter on.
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
    """One round of the verified chain."""

    decided: Decided
    before: ChainPosition
    after: ChainPosition


_PROGRESS = "verifying the records of all rounds: {:,} of {:,}"
_VERIFIED_ROUNDS: WeakValueDictionary[bytes, VerifiedRound] = WeakValueDictionary()
"""Steps still in use, by their records. So a command that reads a chain several times verifies it once."""


class _Steps(StoredChain):
    """A chain in memory that keeps every round as a `VerifiedRound`."""

    def __init__(self, run: Run, steps: list[VerifiedRound]) -> None:
        super().__init__(run, MemoryStore(), end_of(run, steps))
        self._steps = steps

    async def add(self, decided: Decided) -> None:
        before = self.mark
        await super().add(decided)
        self._steps.append(VerifiedRound(decided, before, self.mark))
        _VERIFIED_ROUNDS[decided.record] = self._steps[-1]


def folder_source(state: Path, until: int, say: Callable[[str], None] = lambda text: None) -> RecordSource:
    """A state folder's records up to a round, or to the first missing one. Reading raises StateError."""

    async def records(first: int) -> AsyncGenerator[bytes]:
        for number in range(first, until + 1):
            if (record := record_reader(state)(number)) is None:
                return
            yield record
            say(_PROGRESS.format(number, until))

    return records


def verify_folder(
    run: Run, state: Path, until: int | None = None, say: Callable[[str], None] = lambda text: None
) -> list[VerifiedRound]:
    """The rounds from 1 to `until` (None: the last on record), each verified from the one before.

    Raises:
        LineageError: a record is missing, or its quorum did not sign it.
    """
    until = last_record(state) if until is None else until
    load, steps = record_reader(state), list[VerifiedRound]()
    while len(steps) < until and (held := _VERIFIED_ROUNDS.get(load(len(steps) + 1) or b"")):
        if held.before != end_of(run, steps):
            break
        steps.append(held)
        say(_PROGRESS.format(len(steps), until))
    try:  # neither this source nor this chain ever waits, so callers need no event loop, and may be inside one
        ChainClient(_Steps(run, steps)).take(folder_source(state, until, say)).send(None)
    except StopIteration as end:
        fault = end.value
    else:
        raise AssertionError("reading a folder has waited")
    if fault:
        raise LineageError(f"{state / 'records'}, round {len(steps) + 1}: {fault}")
    if len(steps) < until:
        raise LineageError(f"the record of round {len(steps) + 1} is missing in {state / 'records'}")
    return steps


def end_of(run: Run, steps: Sequence[VerifiedRound]) -> ChainPosition:
    """The point that the rounds from 1 on lead to."""
    return steps[-1].after if steps else ChainPosition.genesis(run)


def last_record(state: Path) -> int:
    """The highest round with a record in a state folder; 0 if there is none."""
    folder = state / "records"
    names = [path.name for path in folder.iterdir()] if folder.is_dir() else []
    return max((int(name) for name in names if name.isdecimal()), default=0)
