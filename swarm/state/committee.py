"""Chooses the few voters of the next round from a committed roster (quorum kind `committee`). Pure.

Three peers vote, at least two of them dialable: after the loss of any one, a quorum and a leader remain. If a roster
has no such three, its first dialable peer votes alone. Two voters would make the run hang on both.

    1. the member's auxiliary peers
    2. the member's other peers
    3. volunteers

Within each class, peers that run at certain hours only come last. Otherwise the longer service comes first. Service
counts the rounds that a peer has helped in, and every record carries it. Identities are free, and service is not.
"""

from collections.abc import Sequence

from swarm.charter.rules import OPEN_MEMBER
from swarm.identity.peer_id import PeerId
from swarm.state.roster import Roster, Seat
from swarm.state.run import Run

Service = tuple[tuple[PeerId, int], ...]
"""Rounds of service, sorted by peer."""
VOTERS, _DIALABLE_VOTERS = 3, 2
PROVEN_ROUNDS = 2
"""The service from which a volunteer owns chunks."""


def committee(roster: Roster, service: Service) -> list[Seat]:
    """The seats that vote on the round after a roster's."""
    served = dict(service)

    def rank(seat: Seat) -> tuple[int, bool, int, PeerId]:
        kind = 2 if seat.member == OPEN_MEMBER else 0 if seat.is_auxiliary else 1
        return kind, seat.is_part_time, -served.get(seat.peer, 0), seat.peer

    ranked = sorted(roster.seats, key=rank)
    staying = [seat for seat in ranked if not seat.leaves]
    dialable = [seat for seat in staying if seat.dialable][:_DIALABLE_VOTERS]
    if len(staying) >= VOTERS and len(dialable) == _DIALABLE_VOTERS:
        return [*dialable, next(seat for seat in staying if seat not in dialable)]
    return [next(seat for seat in (*staying, *ranked) if seat.dialable)]


def service_after(run: Run, before: Service, roster: Roster, contributors: Sequence[bytes]) -> Service:
    """The service that a value must state, given its bitmaps of contributors.

    A peer gains a round if its update is in the mean, or if it is a member's auxiliary peer. Every other peer loses
    half of its service. So one missed round does not cost all of it, and peers that are gone drop out.
    """
    if not run.charter.is_clocked or not roster.has_updates:
        return before
    helped = {roster.peers[seat] for bitmap in set(contributors) for seat in roster.contributors(bitmap)}
    helped |= {seat.peer for seat in roster.seats if seat.is_auxiliary and seat.member != OPEN_MEMBER}
    served = dict(before)
    after = {peer: rounds // 2 for peer, rounds in before if rounds > 1}
    return tuple(sorted((after | {peer: served.get(peer, 0) + 1 for peer in helped}).items()))


def unproven(roster: Roster, service: Service) -> frozenset[PeerId]:
    """Volunteers that own chunks only if no other peer can. An owner can spoil the mean of its chunks."""
    served = dict(service)
    volunteers = (seat.peer for seat in roster.seats if seat.member == OPEN_MEMBER)
    return frozenset(peer for peer in volunteers if served.get(peer, 0) < PROVEN_ROUNDS)
