"""Chooses the committee that votes on the next round, and keeps count of the service by which peers are ranked for it.

With the `committee` quorum, three peers of the last committed roster vote. At least two of them are dialable, so that
a quorum and a leader remain after the loss of any one. If a roster has no such three, its best dialable peer votes
alone, because with two voters the run would depend on both. Peers are preferred in this order:

    1. members' auxiliary peers
    2. members' other peers
    3. volunteers, who get no vote as long as members' peers can fill a committee, and never in a public run

Within each class, part-time peers come last. Otherwise those that have passed spot checks come first, and then those
with the longer *service*. Service counts the rounds in which a peer has helped, and every record carries it. Unlike an
identity, it cannot be had for free. A peer that has failed its spot checks neither votes nor gains service.

With `quorum.spread`, a peer at a *site* (a network address) that has no voter yet outranks all of that, because a power
cut takes out a whole household. A large roster then gets five voters, three of them dialable, if it has full-time peers
at five sites.

Service also records penalties. An owner that has signed a *proof* that one of its means was wrong
(`owner_statements.py`) is *barred* from owning chunks, and has a negative service until that ends.
"""

from collections import Counter
from collections.abc import Mapping, Sequence

from swarm.chain.compact_entries import peers_in
from swarm.chain.owner_statements import convicted_owners
from swarm.chain.participant import Participant
from swarm.chain.roster import Roster, check_next_leader
from swarm.chain.run import Run
from swarm.chain.verdicts import Standing
from swarm.charter.admission import may_vote
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire

Service = tuple[tuple[PeerId, int], ...]
"""Each peer's rounds of service, sorted by peer. A barred owner has minus the number of rounds that remain."""
VOTERS = 3
MAX_VOTERS = 5
LARGE_ROSTER = 10
"""From this many participants on, a roster may get `MAX_VOTERS`."""
PROVEN_ROUNDS = 2
"""The service that a volunteer needs in order to own chunks. By then, the guards would have noticed mere noise."""


def possible_voters(run: Run, roster: Roster) -> Roster:
    """Return the part of a roster from which the next voters come, which in a public run excludes the volunteers.

    Raises:
        ProtocolError: None of them could lead. `read_roster` has ruled that out if it has verified the roster.
    """
    if not run.charter.is_public:
        return roster
    check_next_leader(run, roster.participants)
    return roster.only(lambda participant: may_vote(run.charter, participant.member))


def choose_committee(roster: Roster, service: Service) -> list[Participant]:
    """Return the participants that vote on the round after this roster's."""
    rounds_served = dict(service)

    def rank(participant: Participant) -> tuple[int, bool, int, int, PeerId]:
        peer = participant.peer
        standing = roster.standing[peer]
        return _class_of(participant), participant.is_part_time, -standing, -rounds_served.get(peer, 0), peer

    ranked = sorted(roster.participants, key=rank)
    eligible = [entry for entry in ranked if not entry.leaves and roster.standing[entry.peer] is not Standing.FAILED]
    members_peers = [entry for entry in eligible if entry.member != OPEN_MEMBER]

    for pool in (members_peers, eligible):
        if len(roster.sites) >= LARGE_ROSTER:
            full_time = [entry for entry in pool if not entry.is_part_time]
            large_committee = _pick_voters(full_time, MAX_VOTERS, roster.sites)
            if len({roster.sites[entry.peer] for entry in large_committee}) == MAX_VOTERS:
                return large_committee
        small_committee = _pick_voters(pool, VOTERS, roster.sites)
        if small_committee:
            return small_committee

    # Every valid roster has a dialable peer, although it may be one that leaves or has failed.
    dialable = [entry for entry in (*eligible, *ranked) if entry.dialable]
    return [dialable[0]]


def _class_of(participant: Participant) -> int:
    """Return a participant's class, where lower is better."""
    if participant.member == OPEN_MEMBER:
        return 2
    return 0 if participant.is_auxiliary else 1


def _pick_voters(ranked: Sequence[Participant], count: int, sites: Mapping[PeerId, int]) -> list[Participant]:
    """Pick `count` participants, a majority of them dialable, at as many sites as possible, or none if too few fit."""
    picked: dict[PeerId, Participant] = {}
    voters_per_site = Counter[int | None]()
    for position in range(count):
        must_be_dialable = position <= count // 2
        candidates = [entry for entry in ranked if entry.peer not in picked]
        if must_be_dialable:
            candidates = [entry for entry in candidates if entry.dialable]
        if not candidates:
            return []

        # `min` returns the first of equals, so the ranking decides among equally used sites.
        best = min(candidates, key=lambda entry: voters_per_site[sites.get(entry.peer)])
        picked[best.peer] = best
        voters_per_site[sites.get(best.peer)] += 1
    return list(picked.values())


def service_after(before: Service, roster: Roster, contributors: Sequence[bytes]) -> Service:
    """Return the service that a value must state, given the contributors to each of its chunks.

    A peer gains a round if its update was useful, or if it is a member's auxiliary peer. Every other peer loses half of
    its service, so that one missed round does not cost all of it, while peers that have left drop out. A proof in the
    roster makes its author's service negative, and every round with updates pays one round back.
    """
    previous = dict(before)
    after = dict(before)
    if roster.has_updates:
        for peer, rounds in before:
            is_barred = rounds < 0
            after[peer] = rounds + 1 if is_barred else rounds // 2

        useful = useful_contributors(roster, contributors)
        for participant in roster.participants:
            peer = participant.peer
            has_helped = peer in useful and roster.standing[peer] is not Standing.FAILED
            is_members_server = participant.is_auxiliary and participant.member != OPEN_MEMBER
            if has_helped or is_members_server:
                after[peer] = previous.get(peer, 0) + 1

    for peer, barred_rounds in convicted_owners(roster.refused, roster.round).items():
        after[peer] = min(-barred_rounds, after.get(peer, 0))
    return tuple(sorted((peer, rounds) for peer, rounds in after.items() if rounds))


def useful_contributors(roster: Roster, contributors: Sequence[bytes]) -> set[PeerId]:
    """Return the peers whose updates have tokens, and are in more than half of the chunks that have any update.

    One chunk would not be enough, because a new owner has yet to recognise noise, and an owner may count itself.
    """
    chunks_per_bitmap = Counter(bitmap for bitmap in contributors if any(bitmap))
    chunks_per_participant = [0] * len(roster.participants)
    for bitmap, chunks in chunks_per_bitmap.items():
        for index in roster.contributors(bitmap):
            chunks_per_participant[index] += chunks

    total_chunks = chunks_per_bitmap.total()
    return {
        participant.peer
        for participant, chunks in zip(roster.participants, chunks_per_participant, strict=True)
        if participant.tokens and 2 * chunks > total_chunks
    }


def unproven_volunteers(roster: Roster, service: Service) -> frozenset[PeerId]:
    """Return the new volunteers, which own chunks only if no other peer can, because an owner can spoil its means."""
    rounds_served = dict(service)
    volunteers = (participant.peer for participant in roster.participants if participant.member == OPEN_MEMBER)
    return frozenset(peer for peer in volunteers if rounds_served.get(peer, 0) < PROVEN_ROUNDS)


def barred_owners(service: Service) -> dict[PeerId, int]:
    """Return the peers with a recorded proof against them, and for how many more rounds with updates each is barred."""
    return {peer: -rounds for peer, rounds in service if rounds < 0}


def refused_owners(roster: Roster, service: Service) -> frozenset[PeerId]:
    """Return the barred owners and those that this roster reports as refused. They are the last choice of owner."""
    return frozenset((*barred_owners(service), *(statement.author for statement in roster.refused)))


def packed_service(service: Service, roster: wire.Sealed) -> tuple[Service, tuple[int, ...]]:
    """Split service into that of peers outside the roster, and one number per participant, which needs no peer id."""
    outside = dict(service)
    inside = tuple(outside.pop(peer, 0) for peer in _listed_peers(roster))
    return tuple(outside.items()), inside


def unpacked_service(outside: Service, inside: Sequence[int], roster: wire.Sealed) -> Service | None:
    """Undo `packed_service`. Return None if `inside` does not fit the roster."""
    try:
        peers = _listed_peers(roster)
    except ProtocolError:
        return None
    if len(peers) != len(inside):
        return None
    with_service = [(peer, rounds) for peer, rounds in zip(peers, inside, strict=True) if rounds]
    return tuple(sorted((*outside, *with_service)))


def _listed_peers(signed_roster: wire.Sealed) -> list[PeerId]:
    """Return a roster's peers in the order in which the leader listed them, without verifying anything."""
    roster = wire.decode(signed_roster.payload, wire.Roster)
    return [*(join.author for join in roster.joins), *peers_in(roster.short_seats)]
