"""Chooses the few voters of the next round from a committed roster (quorum kind `choose_committee`). Pure.

Three peers vote, at least two of them dialable: after the loss of any one, a quorum and a leader remain. If a roster
has no such three, its first dialable peer votes alone. Two voters would make the run hang on both.

    1. the member's auxiliary peers
    2. the member's other peers
    3. volunteers

Within each class, peers that run at certain hours only come last. Otherwise those that have passed audits come first,
and then the longer service. Service counts the rounds that a peer has helped in, and every record carries it.
Identities are free, and service is not. A peer that has failed its audits neither votes nor gains service.

Under `quorum.spread` an address without a voter comes before all of that, since a power cut takes a whole household.
A large roster then has five voters, three of them dialable, if they run all day at five addresses. Volunteers get no
vote while the member's own peers can fill a committee.
"""

from collections import Counter
from collections.abc import Mapping, Sequence

from swarm.chain.participant import Participant, Standing, convicted_owners, peers_in
from swarm.chain.roster import Roster
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire

Service = tuple[tuple[PeerId, int], ...]
"""Rounds of service, sorted by peer; negative for a barred owner."""
VOTERS, MAX_VOTERS = 3, 5
LARGE_ROSTER = 10
PROVEN_ROUNDS = 2
"""The service from which a volunteer owns chunks. Guards leave noise out of most chunks by its second round."""


def choose_committee(roster: Roster, service: Service) -> list[Participant]:
    """The seats that vote on the round after a roster's."""
    served = dict(service)

    def rank(participant: Participant) -> tuple[int, bool, int, int, PeerId]:
        kind = 2 if participant.member == OPEN_MEMBER else 0 if participant.is_auxiliary else 1
        return (
            kind,
            participant.is_part_time,
            -roster.standing[participant.peer],
            -served.get(participant.peer, 0),
            participant.peer,
        )

    ranked = sorted(roster.participants, key=rank)
    staying = [
        participant
        for participant in ranked
        if not participant.leaves and roster.standing[participant.peer] is not Standing.FAILED
    ]
    for pool in [participant for participant in staying if participant.member != OPEN_MEMBER], staying:
        if len(roster.sites) >= LARGE_ROSTER:
            five = _chosen(
                [participant for participant in pool if not participant.is_part_time], MAX_VOTERS, roster.sites
            )
            if len({roster.sites[participant.peer] for participant in five}) == MAX_VOTERS:
                return five
        if three := _chosen(pool, VOTERS, roster.sites):
            return three
    return [next(participant for participant in (*staying, *ranked) if participant.dialable)]


def _chosen(ranked: Sequence[Participant], count: int, sites: Mapping[PeerId, int]) -> list[Participant]:
    """So many seats, most of them dialable, at as many sites as possible; none if there are too few."""
    chosen, taken = dict[PeerId, Participant](), Counter[int | None]()
    for place in range(count):
        left = [
            participant
            for participant in ranked
            if participant.peer not in chosen and (participant.dialable or place > count // 2)
        ]
        if not left:
            return []
        best = min(left, key=lambda participant: taken[sites.get(participant.peer)])
        chosen[best.peer] = best
        taken[sites.get(best.peer)] += 1
    return list(chosen.values())


def service_after(before: Service, roster: Roster, contributors: Sequence[bytes]) -> Service:
    """The service that a value must state, given its bitmaps of contributors.

    A peer gains a round if it has helped, or if it is a member's auxiliary peer. Every other peer loses half of its
    service. So one missed round does not cost all of it, and peers that are gone drop out. A proof in the roster makes
    its author's service negative, and every round of updates pays one back.
    """
    after = served = dict(before)
    if roster.has_updates:
        helped = {
            peer for peer in useful_contributors(roster, contributors) if roster.standing[peer] is not Standing.FAILED
        }
        helped |= {
            participant.peer
            for participant in roster.participants
            if participant.is_auxiliary and participant.member != OPEN_MEMBER
        }
        after = {peer: rounds + 1 if rounds < 0 else rounds // 2 for peer, rounds in before}
        after |= {peer: served.get(peer, 0) + 1 for peer in helped}
    proven = convicted_owners(roster.refused, roster.round)
    after |= {peer: min(-rounds, after.get(peer, 0)) for peer, rounds in proven.items()}
    return tuple(sorted(pair for pair in after.items() if pair[1]))


def useful_contributors(roster: Roster, contributors: Sequence[bytes]) -> set[PeerId]:
    """Peers whose updates have tokens, and are in more than half of the results that have any update.

    One chunk is not enough: an owner that has just started has yet to find noise, and an owner may count itself.
    """
    bitmaps = Counter(bitmap for bitmap in contributors if any(bitmap))
    chunks = [0] * len(roster.participants)
    for bitmap, count in bitmaps.items():
        for participant in roster.contributors(bitmap):
            chunks[participant] += count
    total = bitmaps.total()
    return {
        participant.peer
        for participant, count in zip(roster.participants, chunks, strict=True)
        if participant.tokens and 2 * count > total
    }


def unproven_volunteers(roster: Roster, service: Service) -> frozenset[PeerId]:
    """Volunteers that own chunks only if no other peer can. An owner can spoil the mean of its chunks."""
    served = dict(service)
    volunteers = (participant.peer for participant in roster.participants if participant.member == OPEN_MEMBER)
    return frozenset(peer for peer in volunteers if served.get(peer, 0) < PROVEN_ROUNDS)


def barred_owners(service: Service) -> dict[PeerId, int]:
    """Peers with a proof against them on record, and the rounds of updates for which they still own no chunks."""
    return {peer: -rounds for peer, rounds in service if rounds < 0}


def refused_owners(roster: Roster, service: Service) -> frozenset[PeerId]:
    """Peers that own chunks only if not even an unproven volunteer can. Members' peers may be among them."""
    return frozenset((*barred_owners(service), *(sealed.author for sealed in roster.refused)))


def packed_service(service: Service, roster: wire.Sealed) -> tuple[Service, tuple[int, ...]]:
    """The service of peers without a seat, and that of each seat."""
    absent = dict(service)
    seated = tuple(absent.pop(peer, 0) for peer in _peers(roster))
    return tuple(absent.items()), seated


def unpacked_service(absent: Service, seated: Sequence[int], roster: wire.Sealed) -> Service | None:
    """The service of all peers; None if `seated` is not for this roster."""
    try:
        peers = _peers(roster)
    except ProtocolError:
        return None
    if len(peers) != len(seated):
        return None
    return tuple(sorted((*absent, *(pair for pair in zip(peers, seated, strict=True) if pair[1]))))


def _peers(sealed: wire.Sealed) -> list[PeerId]:
    roster = wire.decode(sealed.payload, wire.Roster)
    return [*(join.author for join in roster.joins), *peers_in(roster.short_seats)]
