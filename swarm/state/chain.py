"""Follows the chain of records without any state. It tells a witness which peers vote and which may lead.

Each record is verified against the electorate that the record before it left, from the charter on.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, replace

import msgspec

from swarm.charter.epochs import Rules
from swarm.charter.restart import Restart
from swarm.errors import ProtocolError, StateError
from swarm.net import wire
from swarm.state.electorate import Electorate
from swarm.state.records import (
    NO_RECORD,
    Decided,
    Record,
    Value,
    kept_rules,
    read_value,
    round_of,
    value_digest,
    verify_record,
)
from swarm.state.restarts import ballot_term, named_by, read_restart, read_restarts, restarted
from swarm.state.roster import Roster, read_roster
from swarm.state.run import Run
from swarm.state.store import Store, last_round

_VERIFIED_AGAIN = 8
"""Records at the end of a kept chain that are verified at a start. All were verified before they were saved."""


@dataclass(frozen=True)
class Mark:
    """A verified point of the chain, with everything that decides which record may follow."""

    round: int
    digest: bytes
    """Digest of the record of `round`; empty for round 0."""
    electorate: Electorate
    """The voters of the next round."""
    state_digest: bytes
    rules: Rules
    """The rules in force after that record."""

    @classmethod
    def genesis(cls, run: Run) -> "Mark":
        return cls(
            0, NO_RECORD, Electorate.genesis(run), bytes.fromhex(run.charter.model.state_digest), run.genesis.rules
        )

    @classmethod
    def after(cls, run: Run, decided: Decided) -> "Mark":
        rules = decided.rules or run.genesis.rules
        electorate = Electorate.after(run.under(rules), decided.roster, decided.voters, decided.value.service)
        return cls(decided.value.round, decided.digest, electorate, decided.value.state_digest, rules)

    def restarted(self, run: Run, documents: Sequence[bytes]) -> "Mark":
        """This point under founders' restarts that name it. Raises ProtocolError, which says which rule is broken."""
        electorate = restarted(run, self.electorate, documents, round_number=self.round, record=self.digest)
        return replace(self, electorate=electorate)

    def read(self, run: Run, value: bytes) -> tuple[Value, Roster]:
        """Decodes a value that may follow this point. Raises ProtocolError if it may not."""
        return read_value(
            value,
            run.under(self.rules),
            self.electorate,
            round_number=self.round + 1,
            previous=self.digest,
            base_digest=self.state_digest,
        )

    def verify(self, run: Run, record: bytes) -> Decided:
        """Verifies the record that follows this point. Raises ProtocolError unless a quorum signed it."""
        return verify_record(
            record,
            run.under(self.rules),
            self.electorate,
            round_number=self.round + 1,
            previous=self.digest,
            base_digest=self.state_digest,
        )


def is_named(run: Run, documents: Sequence[bytes], mark: Mark) -> bool:
    """Whether restarts name this point of the chain and end in a term above the one in force there.

    Raises:
        ProtocolError: a restart is not valid.
    """
    newest = read_restarts(documents, run)
    is_here = (newest.round, newest.record) == (mark.round, mark.digest.hex())
    return is_here and ballot_term(run, newest) > mark.electorate.term


def news_of(run: Run, documents: Sequence[bytes], term: int, known: Sequence[bytes]) -> Restart | None:
    """The newest of some restarts, if its term is above `term`; `known` are those that this peer took last.

    Raises:
        ProtocolError: a restart is not valid, or this peer took another one of the same term.
    """
    newest = read_restarts(documents, run)
    taken = read_restarts(known, run) if known else None
    if taken is not None and ballot_term(run, taken) == ballot_term(run, newest) and taken != newest:
        raise ProtocolError(
            f"a second restart of term {newest.term}: the first names round {taken.round} and "
            f"{len(taken.peers)} peers, this one round {newest.round} and {len(newest.peers)}"
        )
    return newest if ballot_term(run, newest) > term else None


async def keep(store: Store, decided: Decided) -> None:
    """Saves a verified record, and the restarts it carries."""
    restarts = () if decided.voters is None else decided.voters.restarts
    if restarts:
        await store.save_restarts(encode_restarts(restarts))
    await store.save_record(decided.value.round, decided.record)


def encode_restarts(documents: Sequence[bytes]) -> bytes:
    """The content of the file `STATE/restarts`."""
    return msgspec.msgpack.encode(tuple(documents))


def load_restarts(store: Store) -> tuple[bytes, ...]:
    """The restarts that this peer took last, by term; empty if there are none. Raises StateError."""
    data = store.load_restarts()
    try:
        return () if data is None else msgspec.msgpack.decode(data, type=tuple[bytes, ...])
    except msgspec.DecodeError as error:
        raise StateError(f"the founders' restart in the state folder is corrupted ({error})") from None


def kept_chain(
    run: Run, load_record: Callable[[int], bytes | None], start: Mark | None = None
) -> Iterator[tuple[Mark, Decided]]:
    """The kept records after `start`, or from round 1 on, as far as they verify; each with the point it leads to."""
    mark = start or Mark.genesis(run)
    while (data := load_record(mark.round + 1)) is not None:
        try:
            decided = mark.verify(run, data)
        except ProtocolError:
            return  # a damaged record: the next leader has a good copy
        mark = Mark.after(run, decided)
        yield mark, decided


def last_mark(run: Run, load_record: Callable[[int], bytes | None], start: Mark | None = None) -> Mark:
    """The point that the kept records lead to from `start`, or from the charter. Verifies each of them."""
    mark = start or Mark.genesis(run)
    for after, _ in kept_chain(run, load_record, mark):
        mark = after
    return mark


def kept_end(run: Run, load_record: Callable[[int], bytes | None]) -> Mark:
    """The end of a kept chain. Verifies the last few records, and older ones only if those are damaged."""
    last, back = last_round(lambda number: load_record(number) is not None), _VERIFIED_AGAIN
    while back < last:
        start = kept_mark(run, load_record, last - back)
        # Only the next record proves that the one at `start` is whole.
        if start is not None and (end := last_mark(run, load_record, start)) != start:
            return end
        back *= 2
    return last_mark(run, load_record)


def kept_mark(run: Run, load_record: Callable[[int], bytes | None], round_number: int) -> Mark | None:
    """The point after a round, from records that were verified before they were saved; None if one is missing."""
    if round_number == 0:
        return Mark.genesis(run)
    data = load_record(round_number)
    if data is None:
        return None
    try:
        record = wire.decode(data, Record)
        value = wire.decode(record.value, Value)
        run = run.under(kept_rules(run, load_record, value))
        roster = read_roster(value.roster, run, value.base_digest)
        voters = _kept_voters(run, load_record, round_number, record)
    except ProtocolError:
        return None
    if (value.run_id, value.round) != (run.id, round_number) or voters is None:
        return None
    electorate = Electorate.after(run, roster, voters, value.service)
    return Mark(round_number, value_digest(record.value), electorate, value.state_digest, run.rules)


def kept_digest(load_record: Callable[[int], bytes | None], round_number: int) -> bytes | None:
    """The digest of a round's record; None without one."""
    if round_number == 0:
        return NO_RECORD
    data = load_record(round_number)
    try:
        return None if data is None else value_digest(wire.decode(data, Record).value)
    except ProtocolError:
        return None


def kept_state(run: Run, load_record: Callable[[int], bytes | None], round_number: int) -> bytes | None:
    """The digest of the state after a round, by a record that was verified before it was saved; None without one."""
    if round_number == 0:
        return bytes.fromhex(run.charter.model.state_digest)
    data = load_record(round_number)
    try:
        return None if data is None else wire.decode(wire.decode(data, Record).value, Value).state_digest
    except ProtocolError:
        return None


def _kept_voters(
    run: Run, load_record: Callable[[int], bytes | None], round_number: int, record: Record
) -> Electorate | None:
    """The part of a kept record's electorate that decides the next one: its term, and the peers that founders named."""
    term = _term_of(record)
    if term == 0:
        return Electorate.genesis(run)
    if not record.restarts and run.charter.quorum.kind != "majority":
        return Electorate(frozenset(), frozenset(), term=term)  # only witnesses outlast a term's first record
    # Terms only rise along a chain, so bisection finds the first record of this one.
    before, first = 0, round_number
    while not record.restarts:
        middle = (before + first) // 2
        data = load_record(middle) if middle > before else None
        if data is None:
            return None
        if _term_of(earlier := wire.decode(data, Record)) < term:
            before = middle
        else:
            first, record = middle, earlier
    return named_by(run, read_restart(record.restarts[-1], run))


def _term_of(record: Record) -> int:
    return max((wire.decode(sealed.payload, wire.Vote).ballot.term for sealed in record.votes), default=0)


class Chain:
    """One peer's verified chain. It grows, and goes back only if founders restart it."""

    def __init__(self, run: Run, store: Store) -> None:
        """Goes on from the records on disk. Raises StateError if the disk fails."""
        self._run = run
        self._store = store
        self._lock = asyncio.Lock()
        self.mark = kept_end(run, store.load_record)
        documents = load_restarts(store)
        if documents and is_named(run, documents, self.mark):
            self.mark = self.mark.restarted(run, documents)

    async def advance(self, record: bytes) -> None:
        """Verifies and saves the next record. A record of another round is ignored.

        Raises:
            ProtocolError: the record is of the next round, and no quorum signed it.
        """
        async with self._lock:
            if round_of(record) != self.mark.round + 1:
                return
            decided = self.mark.verify(self._run, record)
            await keep(self._store, decided)
            self.mark = Mark.after(self._run, decided)

    async def restart(self, documents: tuple[bytes, ...], going_back: Callable[[Mark], Awaitable[None]]) -> None:
        """Saves founders' restarts and sets aside the records after the named one; `going_back` is awaited before that.

        Raises:
            ProtocolError: a restart is not valid, names an unknown record, or has no term above the one in force.
        """
        async with self._lock:
            newest = news_of(self._run, documents, self.mark.electorate.term, load_restarts(self._store))
            if newest is None or newest.round > self.mark.round:
                return  # nothing new, or records are missing: after them, the restart is told again
            named = self.mark if newest.round >= self.mark.round else self._kept(newest.round)
            mark = named.restarted(self._run, documents)
            await self._store.save_restarts(encode_restarts(mark.electorate.restarts))
            if mark.round < self.mark.round or self._run.charter.is_clocked:
                await going_back(mark)
            for round_number in range(self.mark.round, mark.round, -1):
                self._store.set_aside_record(round_number)
            self.mark = mark

    @property
    def restarts(self) -> tuple[bytes, ...]:
        """The restarts that were taken last, by term; empty if there are none."""
        return load_restarts(self._store)

    def _kept(self, round_number: int) -> Mark:
        mark = kept_mark(self._run, self._store.load_record, round_number)
        if mark is None:
            raise ProtocolError(f"the record of round {round_number}, which a restart names, is not here")
        return mark

    def record(self, round_number: int) -> bytes | None:
        """The record of a round; None if this chain has none."""
        return self._store.load_record(round_number) if 1 <= round_number <= self.mark.round else None
