"""A verified position in the chain of records, and the positions that stored records lead to.

Each record is verified against the electorate that the record before it left, from the charter on.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace

from swarm.chain.records import (
    NO_RECORD,
    Decided,
    LoadRecord,
    Record,
    Value,
    check_votes,
    read_record,
    read_value,
    rules_after,
    value_digest,
    value_in,
    verify_record,
)
from swarm.chain.restarts import (
    apply_restarts,
    ballot_term,
    read_restart,
    read_restarts,
    voters_in_force,
    voters_named_by,
)
from swarm.chain.roster import Roster, participant_of, read_roster
from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.charter.epochs import Rules
from swarm.charter.restart import Restart
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.vector.outer import OuterStep

_RULES_KEPT = 4
_VERIFIED_AGAIN = 8
"""Records at the end of a kept chain that are verified at a start. All were verified before they were saved."""
_KEPT_RULES: dict[bytes, Rules] = {}
"""The rules after records with documents, by digest. Else every look at a record would read all bans of the run."""


@dataclass(frozen=True)
class ChainPosition:
    """A verified point of the chain, with everything that decides which record may follow."""

    round: int
    digest: bytes
    """Digest of the record of `round`; empty for round 0."""
    voter_set: VoterSet
    """The voters of the next round."""
    state_digest: bytes
    rules: Rules
    """The rules in force after that record."""
    step: OuterStep | None = None
    """That record's `Value.step`."""

    @classmethod
    def genesis(cls, run: Run) -> "ChainPosition":
        return cls(
            0, NO_RECORD, VoterSet.genesis(run), bytes.fromhex(run.charter.model.state_digest), run.genesis.rules
        )

    @classmethod
    def after(cls, run: Run, decided: Decided) -> "ChainPosition":
        rules = decided.rules or run.genesis.rules
        voter_set = VoterSet.after(run.under(rules), decided.roster, decided.voters, decided.value.service)
        return cls(
            decided.value.round, decided.digest, voter_set, decided.value.state_digest, rules, decided.value.step
        )

    def restarted(self, run: Run, documents: Sequence[bytes]) -> "ChainPosition":
        """This point under founders' restarts that name it. Raises ProtocolError, which says which rule is broken."""
        voter_set = apply_restarts(run, self.voter_set, documents, round_number=self.round, record=self.digest)
        return replace(self, voter_set=voter_set)

    def read(self, run: Run, value: bytes) -> tuple[Value, Roster]:
        """Decodes a value that may follow this point. Raises ProtocolError if it may not."""
        return read_value(
            value,
            run.under(self.rules),
            self.voter_set,
            round_number=self.round + 1,
            previous=self.digest,
            base_digest=self.state_digest,
        )

    def verify(self, run: Run, record: bytes) -> Decided:
        """Verifies the record that follows this point. Raises ProtocolError unless a quorum signed it."""
        return verify_record(
            record,
            run.under(self.rules),
            self.voter_set,
            round_number=self.round + 1,
            previous=self.digest,
            base_digest=self.state_digest,
        )


def is_named_by_restart(run: Run, documents: Sequence[bytes], mark: ChainPosition) -> bool:
    """Whether restarts name this point of the chain and end in a term above the one in force there.

    Raises:
        ProtocolError: a restart is not valid.
    """
    newest = read_restarts(documents, run)
    is_here = (newest.round, newest.record) == (mark.round, mark.digest.hex())
    return is_here and ballot_term(run, newest) > mark.voter_set.term


def newer_restart(run: Run, documents: Sequence[bytes], term: int, known: Sequence[bytes]) -> Restart | None:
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


def walk_stored_chain(
    run: Run, load_record: LoadRecord, start: ChainPosition | None = None
) -> Iterator[tuple[ChainPosition, Decided]]:
    """The kept records after `start`, or from round 1 on, as far as they verify; each with the point it leads to."""
    mark = start or ChainPosition.genesis(run)
    while (data := load_record(mark.round + 1)) is not None:
        try:
            decided = mark.verify(run, data)
        except ProtocolError:
            return  # a damaged record: the next leader has a good copy
        mark = ChainPosition.after(run, decided)
        yield mark, decided


def last_position(run: Run, load_record: LoadRecord, start: ChainPosition | None = None) -> ChainPosition:
    """The point that the kept records lead to from `start`, or from the charter. Verifies each of them."""
    mark = start or ChainPosition.genesis(run)
    for after, _ in walk_stored_chain(run, load_record, mark):
        mark = after
    return mark


def stored_end(run: Run, load_record: LoadRecord) -> ChainPosition:
    """The end of a kept chain. Verifies the last few records, and older ones only if those are damaged."""
    last, back = last_round(lambda number: load_record(number) is not None), _VERIFIED_AGAIN
    while back < last:
        start = stored_position(run, load_record, last - back)
        # Only the next record proves that the one at `start` is whole.
        if start is not None and (end := last_position(run, load_record, start)) != start:
            return end
        back *= 2
    return last_position(run, load_record)


def stored_position(run: Run, load_record: LoadRecord, round_number: int) -> ChainPosition | None:
    """The point after a round, from records that were verified before they were saved; None if one is missing."""
    if round_number == 0:
        return ChainPosition.genesis(run)
    try:
        record = wire.decode(load_record(round_number) or b"", Record)
        value = wire.decode(record.value, Value)
        run = run.under(stored_rules(run, load_record, value))
        roster = read_roster(value.roster, run, value.base_digest)
        voters = _kept_voters(run, load_record, round_number, record)
    except ProtocolError:
        return None
    if (value.run_id, value.round) != (run.id, round_number) or voters is None:
        return None
    voter_set = VoterSet.after(run, roster, voters, value.service)
    return ChainPosition(round_number, value_digest(record.value), voter_set, value.state_digest, run.rules, value.step)


def stored_digest(load_record: LoadRecord, round_number: int) -> bytes | None:
    """The digest of a round's record; None without one."""
    if round_number == 0:
        return NO_RECORD
    data = load_record(round_number)
    try:
        return None if data is None else value_digest(wire.decode(data, Record).value)
    except ProtocolError:
        return None


def stored_state_digest(run: Run, load_record: LoadRecord, round_number: int) -> bytes | None:
    """The digest of the state after a round, by a record that was verified before it was saved; None without one."""
    if round_number == 0:
        return bytes.fromhex(run.charter.model.state_digest)
    data = load_record(round_number)
    try:
        return None if data is None else value_in(data).state_digest
    except ProtocolError:
        return None


def _kept_voters(run: Run, load_record: LoadRecord, round_number: int, record: Record) -> VoterSet | None:
    """The part of a kept record's electorate that decides the next one: its term, and the peers that founders named."""
    term = _term_of(record)
    if term == 0:
        return VoterSet.genesis(run)
    if not record.restarts and run.charter.quorum.kind != "majority":
        return VoterSet(frozenset(), frozenset(), term=term)  # only witnesses outlast a term's first record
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
    return voters_named_by(run, read_restart(record.restarts[-1], run))


def _term_of(record: Record) -> int:
    return max((wire.decode(sealed.payload, wire.Vote).ballot.term for sealed in record.votes), default=0)


def last_round(is_kept: Callable[[int], bool]) -> int:
    """The last round with a record, found by bisection; 0 if there is none. Records are kept from round 1 on."""
    kept, missing = 0, 1
    while is_kept(missing):
        kept, missing = missing, 2 * missing
    return kept + bisect_left(range(kept + 1, missing), True, key=lambda number: not is_kept(number))


def stored_rules(run: Run, load_record: LoadRecord, value: Value) -> Rules:
    """The rules of a kept value. The chain up to it was verified before it was saved.

    Raises:
        ProtocolError: a record with documents that the rules follow from is missing or damaged.
    """
    brought, rules, newest = [value], run.genesis.rules, b""
    while brought[-1].amended_in:
        data = load_record(brought[-1].amended_in)
        if data is None or brought[-1].amended_in >= brought[-1].round:
            raise ProtocolError(f"the record of round {brought[-1].amended_in}, which brought rules, is not here")
        encoded = wire.decode(data, Record).value
        digest = value_digest(encoded)
        newest = newest or digest
        if digest in _KEPT_RULES:
            rules = _KEPT_RULES[digest]
            break
        brought.append(wire.decode(encoded, Value))
    for earlier in reversed(brought[1:]):
        rules = rules_after(rules, earlier)
    if newest:
        _KEPT_RULES[newest] = rules
        if len(_KEPT_RULES) > _RULES_KEPT:
            del _KEPT_RULES[next(iter(_KEPT_RULES))]
    return rules_after(rules, value)


def carried_documents(load_record: LoadRecord, since: int) -> list[bytes]:
    """The documents of a kept chain; the record of round `since` has the newest. Raises ProtocolError."""
    found: list[bytes] = []
    while since and (data := load_record(since)) is not None:
        value = value_in(data)
        found += value.documents
        since = value.amended_in if value.amended_in < since else 0
    return found


def check_batch(run: Run, mark: ChainPosition, records: Sequence[bytes]) -> tuple[ChainPosition, tuple[bytes, ...]]:
    """The point that some records lead to from `mark`, and the last restarts that they carry.

    A quorum has verified every join before it voted, and its votes cover the hash of the whole value. So a reader of
    old records needs only what decides the next voters: the joins' statements, the documents and the restarts.
    The last record is verified in full. So a peer never stands on a record that it would refuse in a round.

    Raises:
        ProtocolError: a record does not follow, or no quorum signed it.
    """
    restarts: tuple[bytes, ...] = ()
    for data in records[:-1]:
        mark, voters = _certified(run, mark, data)
        restarts = voters.restarts or restarts
    last = mark.verify(run, records[-1])
    return ChainPosition.after(run, last), (last.voters and last.voters.restarts) or restarts


def _certified(run: Run, mark: ChainPosition, data: bytes) -> tuple[ChainPosition, VoterSet]:
    """The point after a record, and the record's voters."""
    record = read_record(data)
    value, digest = wire.decode(record.value, Value), value_digest(record.value)
    if (value.run_id, value.round) != (run.id, mark.round + 1):
        raise ProtocolError(f"a value of another run or round (wanted round {mark.round + 1}, got {value.round})")
    if (value.previous, value.base_digest) != (mark.digest, mark.state_digest):
        raise ProtocolError(f"a value of round {value.round} that follows another history")
    voters = voters_in_force(run, mark.voter_set, record.restarts, round_number=mark.round, record=mark.digest)
    rules, roster = rules_after(mark.rules, value), _stated_roster(value)
    check_votes(record.votes, run, voters, rules, roster, digest)
    voter_set = VoterSet.after(run.under(rules), roster, voters, value.service)
    return ChainPosition(value.round, digest, voter_set, value.state_digest, rules, value.step), voters


def _stated_roster(value: Value) -> Roster:
    """The seats with joins, unverified. Voters always have joins."""
    roster = wire.decode(value.roster.payload, wire.Roster)
    if roster.round != value.round or len(roster.joins) > wire.MAX_PEERS:
        raise ProtocolError(f"a value of round {value.round} with a roster of another round, or too many joins")
    stated = (participant_of(sealed.author, wire.decode(sealed.payload, wire.Join)) for sealed in roster.joins)
    participants = sorted(stated, key=lambda participant: participant.peer)
    if not any(participant.dialable for participant in participants):
        raise ProtocolError("a roster in which nobody can be dialled")
    return Roster(value.round, roster.ballot, tuple(participants), (0,) * len(participants))
