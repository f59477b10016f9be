"""Defines a verified position in the chain of records, and finds the positions that stored or fetched records lead to.

Each record is verified against the voters that the previous record left, starting from the charter. A `ChainPosition`
holds everything that this takes. Records are verified before they are saved, so the `stored_*` functions trust the
disk and read only the few records that they need. A long chain therefore does not slow down a peer's start.

A record may carry *documents*, which are amendments and revocations and so change the *rules*. It may also carry the
founders' *restarts*, each of which names new voters and begins a new *term*.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace

from swarm.chain.compact_entries import peers_in
from swarm.chain.joins import participant_of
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
    check_signers,
    read_restart,
    read_restarts,
    voters_in_force,
    voters_named_by,
)
from swarm.chain.roster import Roster, read_roster, sites_of_peers
from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.charter import restart as restart_documents
from swarm.charter.epochs import Rules, decode
from swarm.charter.restart import YOUNG_ROUNDS, Restart
from swarm.errors import CharterError, ProtocolError
from swarm.net import wire
from swarm.vector.outer import OuterStep

_VERIFIED_AGAIN = 8
"""How many records at the end of a stored chain are verified again when a peer starts."""
_MAX_CACHED_RULES = 4
_CACHED_RULES: dict[bytes, Rules] = {}
"""The rules after a record with documents, by its digest. This saves reading all of a run's bans for every record."""


@dataclass(frozen=True)
class ChainPosition:
    """A verified point in the chain, with everything that determines which record may follow."""

    round: int
    digest: bytes
    """The digest of the record of `round`, which is empty for round 0."""
    voter_set: VoterSet
    """The voters of the next round."""
    state_digest: bytes
    rules: Rules
    """The rules in force after that record."""
    step: OuterStep | None = None
    """The outer learning rate and momentum in that record, if the schedule is adaptive."""

    @classmethod
    def genesis(cls, run: Run) -> ChainPosition:
        """Return the position before round 1."""
        initial_digest = bytes.fromhex(run.charter.model.state_digest)
        return cls(0, NO_RECORD, VoterSet.genesis(run), initial_digest, run.genesis.rules)

    @classmethod
    def after(cls, run: Run, decided: Decided) -> ChainPosition:
        """Return the position after a verified record."""
        value = decided.value
        rules = run.genesis.rules if decided.rules is None else decided.rules
        voter_set = VoterSet.after(run.under(rules), decided.roster, decided.voters, value.service, value.absent)
        return cls(value.round, decided.digest, voter_set, value.state_digest, rules, value.step)

    @property
    def is_finish_postponed(self) -> bool:
        """Whether the run is retraining, and has yet to reach the round in which its final rounds begin again."""
        return self.rules.finish_from > self.round

    def restarted(self, run: Run, documents: Sequence[bytes]) -> ChainPosition:
        """Return this position with the voters that the founders' restarts name.

        Raises:
            ProtocolError: A restart is invalid, or does not apply here.
        """
        voter_set = apply_restarts(run, self.voter_set, documents, round_number=self.round, record=self.digest)
        return replace(self, voter_set=voter_set)

    def read(self, run: Run, value: bytes) -> tuple[Value, Roster]:
        """Decode a value for the next round. Raises `ProtocolError` if it may not follow this position."""
        return read_value(
            value,
            run.under(self.rules),
            self.voter_set,
            round_number=self.round + 1,
            previous=self.digest,
            base_digest=self.state_digest,
        )

    def verify(self, run: Run, record: bytes) -> Decided:
        """Verify the record of the next round. Raises `ProtocolError` unless it is valid and a quorum has signed it."""
        return verify_record(
            record,
            run.under(self.rules),
            self.voter_set,
            round_number=self.round + 1,
            previous=self.digest,
            base_digest=self.state_digest,
        )


# --- restarts ---------------------------------------------------------------------------------------------------------


def is_named_by_restart(run: Run, documents: Sequence[bytes], position: ChainPosition) -> bool:
    """Return whether restarts name this position, and lead to a higher term than the one in force there.

    Raises:
        ProtocolError: A restart is invalid.
    """
    newest = read_restarts(documents, run)
    names_position = newest.round == position.round and newest.record == position.digest.hex()
    return names_position and ballot_term(run, newest) > position.voter_set.term


def newer_restart(run: Run, documents: Sequence[bytes], term: int, known: Sequence[bytes]) -> Restart | None:
    """Return the newest restart in `documents` if its term is above `term`, and None otherwise.

    Args:
        known: The restarts that this peer applied last.

    Raises:
        ProtocolError: A restart is invalid, or this peer has applied a different one of the same term.
    """
    newest = read_restarts(documents, run)
    if known:
        applied = read_restarts(known, run)
        if ballot_term(run, applied) == ballot_term(run, newest) and applied != newest:
            raise ProtocolError(
                f"a second restart of term {newest.term}: the first names round {applied.round} and "
                f"{len(applied.peers)} peers, this one round {newest.round} and {len(newest.peers)}"
            )
    return newest if ballot_term(run, newest) > term else None


def check_opening_is_timely(run: Run, document: bytes, position: ChainPosition, known: Sequence[bytes]) -> None:
    """Raise `ProtocolError` if a new restart is signed by the opening key, which has expired at this position.

    The key expires with the first round if the charter's own voters have begun the run, and otherwise when the run is
    no longer young. A founders' restart ends it too, because a rollback would otherwise make the run young again.

    Args:
        known: The restarts that this peer applied last.
    """
    is_new = ballot_term(run, read_restart(document, run)) > position.voter_set.term
    if not (is_new and _is_opening(run, document)):
        return
    began_without_opening = position.round > 0 and position.voter_set.term == 0
    was_restarted_by_founders = bool(known) and not _is_opening(run, known[-1])
    if began_without_opening or position.round > YOUNG_ROUNDS or was_restarted_by_founders:
        raise ProtocolError("a restart that is signed by the opening key, which has expired since the run began")


def _is_opening(run: Run, document: bytes) -> bool:
    return restart_documents.is_opening(restart_documents.decode(document), run.genesis.charter)


# --- stored records ---------------------------------------------------------------------------------------------------


def walk_stored_chain(
    run: Run, load_record: LoadRecord, start: ChainPosition | None = None
) -> Iterator[tuple[ChainPosition, Decided]]:
    """Verify the stored records after `start`, or from round 1 on, and yield each with the position that it leads to.

    The walk ends at the first record that is missing or invalid.
    """
    position = ChainPosition.genesis(run) if start is None else start
    while True:
        data = load_record(position.round + 1)
        if data is None:
            return
        try:
            decided = position.verify(run, data)
        except ProtocolError:
            return  # the record is damaged, and the next leader will have a good copy
        position = ChainPosition.after(run, decided)
        yield position, decided


def last_position(run: Run, load_record: LoadRecord, start: ChainPosition | None = None) -> ChainPosition:
    """Verify every stored record after `start`, or from round 1 on, and return the position that they lead to."""
    position = ChainPosition.genesis(run) if start is None else start
    for next_position, _ in walk_stored_chain(run, load_record, position):
        position = next_position
    return position


def stored_end(run: Run, load_record: LoadRecord) -> ChainPosition:
    """Return the end of the stored chain. Only the last few records are verified, unless they are damaged."""
    last = last_round(lambda round_number: load_record(round_number) is not None)
    distance = _VERIFIED_AGAIN
    while distance < last:
        start = stored_position(run, load_record, last - distance)
        if start is not None:
            end = last_position(run, load_record, start)
            # The record at `start` was only trusted. It takes a verified successor to prove that it is intact.
            if end != start:
                return end
        distance *= 2
    return last_position(run, load_record)


def stored_position(run: Run, load_record: LoadRecord, round_number: int) -> ChainPosition | None:
    """Return the position after a stored round without verifying its votes, or None if a needed record is unusable."""
    if round_number == 0:
        return ChainPosition.genesis(run)
    try:
        record = wire.decode(load_record(round_number) or b"", Record)
        value = wire.decode(record.value, Value)
        run = run.under(stored_rules(run, load_record, value))
        roster = read_roster(value.roster, run, value.base_digest)
        voters = _stored_voters(run, load_record, round_number, record)
    except ProtocolError:
        return None
    if value.run_id != run.id or value.round != round_number or voters is None:
        return None

    voter_set = VoterSet.after(run, roster, voters, value.service, value.absent)
    return ChainPosition(round_number, value_digest(record.value), voter_set, value.state_digest, run.rules, value.step)


def stored_digest(load_record: LoadRecord, round_number: int) -> bytes | None:
    """Return the digest of a round's stored record, or None if it is missing or damaged."""
    if round_number == 0:
        return NO_RECORD
    data = load_record(round_number)
    if data is None:
        return None
    try:
        return value_digest(wire.decode(data, Record).value)
    except ProtocolError:
        return None


def stored_state_digest(run: Run, load_record: LoadRecord, round_number: int) -> bytes | None:
    """Return the digest of the state after a round, or None if its stored record is missing or damaged."""
    if round_number == 0:
        return bytes.fromhex(run.charter.model.state_digest)
    data = load_record(round_number)
    if data is None:
        return None
    try:
        return value_in(data).state_digest
    except ProtocolError:
        return None


def _stored_voters(run: Run, load_record: LoadRecord, round_number: int, record: Record) -> VoterSet | None:
    """Return as much of a stored record's voter set as determines the next one: its term, and whom the founders named.

    The result is None if a record is missing.
    """
    term = _term_of(record)
    if term == 0:
        return VoterSet.genesis(run)
    # Only witnesses outlast the first record of a term, and only the `majority` quorum has any.
    if not record.restarts and run.charter.quorum.kind != "majority":
        return VoterSet(frozenset(), frozenset(), term=term)

    # Terms only rise along a chain, so bisection finds this term's first record, which carries its restart.
    before_term = 0
    in_term = round_number
    while not record.restarts:
        middle = (before_term + in_term) // 2
        data = load_record(middle) if middle > before_term else None
        if data is None:
            return None
        earlier = wire.decode(data, Record)
        if _term_of(earlier) < term:
            before_term = middle
        else:
            in_term = middle
            record = earlier
    return voters_named_by(run, read_restart(record.restarts[-1], run))


def _term_of(record: Record) -> int:
    return max((wire.decode(vote.payload, wire.Vote).ballot.term for vote in record.votes), default=0)


def last_round(is_stored: Callable[[int], bool]) -> int:
    """Return the last round that has a record, or 0 if none has. Records are stored from round 1 on without gaps."""
    # Double the round until one is missing, and then bisect between the last two.
    stored = 0
    missing = 1
    while is_stored(missing):
        stored = missing
        missing *= 2
    between = range(stored + 1, missing)
    return stored + bisect_left(between, True, key=lambda round_number: not is_stored(round_number))


def stored_rules(run: Run, load_record: LoadRecord, value: Value) -> Rules:
    """Return the rules that a stored value was made under, by following `amended_in` back through the chain.

    Raises:
        ProtocolError: An earlier record with documents is missing or damaged.
    """
    # Walk back over the records with documents, until the charter or rules that are already cached.
    rules = run.genesis.rules
    amending_values: list[Value] = []
    newest_digest = b""
    later = value
    while later.amended_in:
        data = load_record(later.amended_in)
        if data is None or later.amended_in >= later.round:
            raise ProtocolError(f"the record of round {later.amended_in}, which brought rules, is not here")
        encoded = wire.decode(data, Record).value
        digest = value_digest(encoded)
        if not newest_digest:
            newest_digest = digest
        if digest in _CACHED_RULES:
            rules = _CACHED_RULES[digest]
            break
        later = wire.decode(encoded, Value)
        amending_values.append(later)

    for amending_value in reversed(amending_values):
        rules = rules_after(rules, amending_value)
    if newest_digest:
        _CACHED_RULES[newest_digest] = rules
        if len(_CACHED_RULES) > _MAX_CACHED_RULES:
            oldest = next(iter(_CACHED_RULES))
            del _CACHED_RULES[oldest]
    return rules_after(rules, value)


def carried_documents(load_record: LoadRecord, since: int) -> list[bytes]:
    """Return the documents in a stored chain in their order, given the last round whose record has any.

    Raises:
        ProtocolError: One of the records is missing or damaged.
    """
    newest_first: list[tuple[bytes, ...]] = []
    round_number = since
    while round_number:
        data = load_record(round_number)
        if data is None:
            raise ProtocolError(f"the record of round {round_number}, which brought rules, is not here")
        value = value_in(data)
        newest_first.append(value.documents)
        if value.amended_in >= round_number:
            break
        round_number = value.amended_in
    return [document for documents in reversed(newest_first) for document in documents]


def stored_documents(load_record: LoadRecord) -> list[bytes]:
    """Return the documents in a whole stored chain in their order, or none if a record that has some is damaged."""
    last = last_round(lambda round_number: load_record(round_number) is not None)
    try:
        documents = carried_documents(load_record, last)
        for data in documents:
            decode(data)
    except ProtocolError, CharterError:
        return []  # The chain is verified and repaired before anything relies on it.
    return documents


# --- fetched records --------------------------------------------------------------------------------------------------


def check_batch(run: Run, position: ChainPosition, records: Sequence[bytes]) -> tuple[ChainPosition, tuple[bytes, ...]]:
    """Verify consecutive records after `position`. Return where they lead, and the last restarts that they carry.

    A quorum verified every join before it voted, and its votes cover the hash of the whole value. For older records it
    is therefore enough to check the votes, and to read what determines the next voters. The last record is verified in
    full, so that a peer's head is never a record that it would have refused in a round.

    Raises:
        ProtocolError: A record does not follow the previous one, or no quorum has signed it.
    """
    restarts: tuple[bytes, ...] = ()
    for data in records[:-1]:
        position, voters = _check_certificate(run, position, data)
        if voters.restarts:
            restarts = voters.restarts

    last = position.verify(run, records[-1])
    if last.voters is not None and last.voters.restarts:
        restarts = last.voters.restarts
    return ChainPosition.after(run, last), restarts


def _check_certificate(run: Run, position: ChainPosition, data: bytes) -> tuple[ChainPosition, VoterSet]:
    """Check only a record's place in the chain and its votes. Return the position after it, and its voters."""
    record = read_record(data)
    value = wire.decode(record.value, Value)
    digest = value_digest(record.value)
    if value.run_id != run.id or value.round != position.round + 1:
        raise ProtocolError(f"a value of another run or round (wanted round {position.round + 1}, got {value.round})")
    if value.previous != position.digest or value.base_digest != position.state_digest:
        raise ProtocolError(f"a value of round {value.round} that follows another history")

    voters = voters_in_force(
        run, position.voter_set, record.restarts, round_number=position.round, record=position.digest
    )
    if record.restarts:
        check_signers(record.restarts[-1], run, position.rules)
    rules = rules_after(position.rules, value)
    roster = _unverified_roster(run, value)
    check_votes(record.votes, run, voters, rules, roster, digest)

    next_voters = VoterSet.after(run.under(rules), roster, voters, value.service, value.absent)
    return ChainPosition(value.round, digest, next_voters, value.state_digest, rules, value.step), voters


def _unverified_roster(run: Run, value: Value) -> Roster:
    """Return a roster of only the joins in a value, without verifying them. Every voter has a join."""
    roster = wire.decode(value.roster.payload, wire.Roster)
    if roster.round != value.round or len(roster.joins) > wire.MAX_PEERS:
        raise ProtocolError(f"a value of round {value.round} with a roster of another round, or too many joins")

    participants = [participant_of(join.author, wire.decode(join.payload, wire.Join)) for join in roster.joins]
    participants.sort(key=lambda participant: participant.peer)
    if not any(participant.dialable for participant in participants):
        raise ProtocolError("a roster in which nobody can be dialled")

    # The committee depends on the sites, whose indices count the compact entries too.
    all_peers = sorted([*(participant.peer for participant in participants), *peers_in(roster.short_seats)])
    sites = sites_of_peers(run, all_peers, roster.same_address)
    return Roster(value.round, roster.ballot, tuple(participants), (0,) * len(participants), sites=sites)
