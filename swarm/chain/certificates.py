"""Checks old records by their hashes and their voters' certificates. Pure.

A quorum has verified every join before it voted, and its votes cover the hash of the whole value. So a reader of old
records needs only what decides the next voters: the joins' statements, the documents and the founders' restarts.
"""

from collections.abc import Sequence

from swarm.chain.electorate import Electorate
from swarm.chain.position import ChainPosition
from swarm.chain.records import Value, check_votes, read_record, rules_after, value_digest
from swarm.chain.restarts import in_force
from swarm.chain.roster import Roster, seat_of
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.net import wire


def check_batch(run: Run, mark: ChainPosition, records: Sequence[bytes]) -> tuple[ChainPosition, tuple[bytes, ...]]:
    """The point that some records lead to from `mark`, and the last restarts that they carry.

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


def _certified(run: Run, mark: ChainPosition, data: bytes) -> tuple[ChainPosition, Electorate]:
    """The point after a record, and the record's voters."""
    record = read_record(data)
    value, digest = wire.decode(record.value, Value), value_digest(record.value)
    if (value.run_id, value.round) != (run.id, mark.round + 1):
        raise ProtocolError(f"a value of another run or round (wanted round {mark.round + 1}, got {value.round})")
    if (value.previous, value.base_digest) != (mark.digest, mark.state_digest):
        raise ProtocolError(f"a value of round {value.round} that follows another history")
    voters = in_force(run, mark.electorate, record.restarts, round_number=mark.round, record=mark.digest)
    rules, roster = rules_after(mark.rules, value), _stated_roster(value)
    check_votes(record.votes, run, voters, rules, roster, digest)
    electorate = Electorate.after(run.under(rules), roster, voters, value.service)
    return ChainPosition(value.round, digest, electorate, value.state_digest, rules), voters


def _stated_roster(value: Value) -> Roster:
    """The seats with joins, unverified. Voters always have joins."""
    roster = wire.decode(value.roster.payload, wire.Roster)
    if roster.round != value.round or len(roster.joins) > wire.MAX_PEERS:
        raise ProtocolError(f"a value of round {value.round} with a roster of another round, or too many joins")
    stated = (seat_of(sealed.author, wire.decode(sealed.payload, wire.Join)) for sealed in roster.joins)
    seats = sorted(stated, key=lambda seat: seat.peer)
    if not any(seat.dialable for seat in seats):
        raise ProtocolError("a roster in which nobody can be dialled")
    return Roster(value.round, roster.ballot, tuple(seats), (0,) * len(seats))
