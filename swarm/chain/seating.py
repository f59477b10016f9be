"""Chooses the seats of a roster that keep their signed joins, and makes the roster. Pure.

Paxos and the choice of voters rest on signatures alone. So the voters of the round keep their joins, and so do the
peers that vote next if all updates count. The next committee is chosen among the signed seats.
"""

from collections.abc import Sequence

from swarm.chain.committee import committee, service_after
from swarm.chain.electorate import Electorate
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.chain.seat import Seat
from swarm.chain.short_seats import has_short_seats, may_be_short, pack
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire


def roster_for(
    run: Run,
    electorate: Electorate,
    round_number: int,
    ballot: wire.Ballot,
    joins: Sequence[tuple[wire.Sealed, Seat]],
    refused: tuple[wire.Sealed, ...] = (),
) -> wire.Roster:
    """The roster of these verified joins, for the leader to sign."""
    short: dict[PeerId, Seat] = {}
    if has_short_seats(run):
        seats = tuple(sorted((seat for _, seat in joins), key=lambda seat: seat.peer))
        voters = _voters(run, electorate, Roster(round_number, ballot, seats, (), refused=refused))
        short = {seat.peer: seat for seat in seats if may_be_short(seat) and seat.peer not in voters}
    signed = tuple(sealed for sealed, seat in joins if seat.peer not in short)
    return wire.Roster(run.id, round_number, ballot, signed, run.rules.in_force, pack(short.values()), refused)


def check_voters_signed(run: Run, electorate: Electorate, roster: Roster) -> None:
    """Raises ProtocolError if a voter of this round or the next has a short seat."""
    short = {seat.peer for seat in roster.seats if seat.is_short}
    if short and not short.isdisjoint(_voters(run, electorate, roster)):
        raise ProtocolError("a roster that lacks the signed join of a voter")


def _voters(run: Run, electorate: Electorate, roster: Roster) -> frozenset[PeerId]:
    service = service_after(run, electorate.origin.service, roster, [roster.givers])
    return electorate.voters.union(seat.peer for seat in committee(roster, service))
