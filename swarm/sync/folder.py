"""Reads the chain of records from a state folder and verifies it from the charter on, for exports, lineage and bundles.

Reads only, also while the folder's peer runs. A starting peer takes the records that verify and asks the swarm for the
rest. This reader is stricter: it stops with an error at the first record that is missing or lacks its quorum's votes.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from weakref import WeakValueDictionary

from swarm.chain.position import ChainPosition
from swarm.chain.records import Decided
from swarm.chain.run import Run
from swarm.errors import LineageError, ProtocolError
from swarm.storage.past_rounds import record_reader


@dataclass(frozen=True)
class Step:
    """One round of the verified chain."""

    decided: Decided
    before: ChainPosition
    after: ChainPosition


_STILL_HELD: WeakValueDictionary[bytes, Step] = WeakValueDictionary()
"""Steps still in use, by a hash over the run and all records up to theirs: equal bytes are verified once."""


def walk(run: Run, state: Path, until: int) -> Iterator[Step]:
    """The rounds from 1 to `until`, each verified from the one before.

    Raises:
        LineageError: a record is missing, or its quorum did not sign it.
    """
    load, mark, trail = record_reader(state), ChainPosition.genesis(run), sha256(run.id.encode()).digest()
    while mark.round < until:
        data = load(mark.round + 1)
        if data is None:
            raise LineageError(f"the record of round {mark.round + 1} is missing in {state / 'records'}")
        trail = sha256(trail + data).digest()
        step = _STILL_HELD.get(trail)
        if step is None:
            try:
                decided = mark.verify(run, data)
            except ProtocolError as error:
                raise LineageError(f"{state / 'records'}, round {mark.round + 1}: {error}") from None
            step = _STILL_HELD[trail] = Step(decided, mark, ChainPosition.after(run, decided))
        yield step
        mark = step.after


def end_of(run: Run, steps: Sequence[Step]) -> ChainPosition:
    """The point that the rounds from 1 on lead to."""
    return steps[-1].after if steps else ChainPosition.genesis(run)


def last_record(state: Path) -> int:
    """The highest round with a record in a state folder; 0 if there is none."""
    folder = state / "records"
    names = [path.name for path in folder.iterdir()] if folder.is_dir() else []
    return max((int(name) for name in names if name.isdecimal()), default=0)
