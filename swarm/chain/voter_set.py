"""The voters of a round, their quorum, and the leader of each attempt.

All of it follows from the last record (or the charter), so every peer computes the same. A quorum is more than half of
the voices, which belong to members (`seat.VoteWeights`). All code that counts votes asks here.
"""

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property, lru_cache

from swarm.chain.committee import Service, choose_committee, service_after
from swarm.chain.participant import (
    Participant,
    VoteWeights,
    allows_compact_entries,
    assign_vote_weights,
    may_be_compact,
    pack_entries,
)
from swarm.chain.roster import Roster, sites_of
from swarm.chain.run import Run
from swarm.charter.admission import Admitted
from swarm.charter.epochs import GENESIS_RULES, Rules
from swarm.charter.passport import SignedPassport
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.wire import Ballot

_REMEMBERED_ORDERS = 64


@dataclass(frozen=True)
class VoterSet:
    """The voters of a round. A quorum is more than half of the voices; fewer decide only if the charter says so."""

    peers: frozenset[PeerId]
    """Peers of the last committed roster, or its committee, or the charter's genesis."""
    witnesses: frozenset[PeerId]
    """They vote and average nothing."""
    undialable: frozenset[PeerId] = frozenset()
    term: int = 0
    """Number of the founders' restart in force."""
    restarts: tuple[bytes, ...] = ()
    """The founders' restarts that made this electorate, by term; none after the next record."""
    replaced: "VoterSet | None" = None
    """The electorate that the last restart replaced."""
    allows_minority: bool = False
    """Quorum kind `available`: if a roster has fewer electors than a quorum, more than half of them decide."""
    members: frozenset[tuple[PeerId, str]] = frozenset()
    """Peers with their members. A peer that is not listed counts by itself."""
    passports: frozenset[SignedPassport] = field(default=frozenset(), compare=False, repr=False)
    """Passports in the last record's roster. Peers that a charter or a restart names have none here."""
    service: Service = ()
    """As the last record states it. After a restart it is in `origin`."""

    @cached_property
    def voters(self) -> frozenset[PeerId]:
        return self.peers | self.witnesses

    @cached_property
    def vote_weights(self) -> VoteWeights:
        return assign_vote_weights(self.peers, self.witnesses, dict(self.members))

    def withdrawn(self, rules: Rules) -> frozenset[PeerId]:
        """Voters whose votes do not count: these rules refuse the passport that they have on the last record.

        They stay in the electorate, since the quorums of two different electorates may have no voter in common.
        """
        if rules.in_force == GENESIS_RULES:
            return frozenset()
        found = (signed for signed in self.passports if not _admits(rules, signed))
        return frozenset(signed.payload.peer_id for signed in found)

    def has_quorum(self, peers: Iterable[PeerId]) -> bool:
        """Whether the voices of `peers` are more than half of all."""
        return self.vote_weights.is_majority(peers)

    @cached_property
    def eligible_leaders(self) -> frozenset[PeerId]:
        """Peers that may lead: those that can be dialled, or all if none can."""
        return (self.peers - self.undialable) or self.peers

    @property
    def is_thin(self) -> bool:
        """Whether the loss of one voter can leave no quorum."""
        heaviest = max(self.vote_weights.shares, key=lambda peer: self.vote_weights.shares[peer])
        return not self.has_quorum(self.voters - {heaviest})

    def first_quorum(self, peers: Iterable[PeerId]) -> list[PeerId]:
        """The first voters of `peers`, in their order, that are a quorum; all of them if there is none."""
        found: list[PeerId] = []
        needed, have = sum(self.vote_weights.shares.values()) // 2, 0
        for peer in peers:
            if have > needed:
                break
            if peer in self.voters:
                found.append(peer)
                have += self.vote_weights.shares[peer]
        return found

    def may_close(self, roster: Iterable[PeerId]) -> bool:
        """Whether a leader may close a roster of these peers. Witnesses count as present without a seat."""
        if self.allows_minority:
            return not self.peers.isdisjoint(roster)
        return self.has_quorum(self.witnesses.union(roster))

    def decides(self, votes: Iterable[PeerId], roster: Iterable[PeerId]) -> bool:
        """Whether votes of these peers commit a value with this roster."""
        electors = self.peers.intersection(roster)
        if self.allows_minority and not self.has_quorum(electors):
            return self.vote_weights.is_majority(electors.intersection(votes), electors)
        return self.has_quorum(votes)

    @property
    def origin(self) -> "VoterSet":
        """The electorate that the last record left, before any restart."""
        return self if self.replaced is None else self.replaced.origin

    def of_term(self, term: int) -> "VoterSet | None":
        """The electorate of an earlier term since the last record, or this one; None if there was no such term."""
        if term == self.term:
            return self
        return None if self.replaced is None else self.replaced.of_term(term)

    def ballot(self, run_id: str, round_number: int, attempt: int) -> Ballot:
        """The ballot of an attempt: electors lead in turns, in the order of hash(run, round, attempt, peer).

        After each has led, the next attempt begins a new order. Witnesses never lead, since they hold no state. Peers
        that cannot be dialled lead only if none can.
        """
        place = (attempt - 1) % len(self.eligible_leaders)
        return Ballot(attempt, _leaders(self, run_id, round_number, attempt - place)[place], self.term)

    def has_ballot(self, run_id: str, round_number: int, ballot: Ballot) -> bool:
        """Whether a ballot names the right leader for its attempt and term."""
        voter_set = self.of_term(ballot.term)
        if voter_set is None or ballot.attempt < 1:
            return False
        return ballot == voter_set.ballot(run_id, round_number, ballot.attempt)

    @classmethod
    def genesis(cls, run: Run) -> "VoterSet":
        genesis = run.charter.genesis
        named = named_members(genesis.peers, genesis.members)
        return cls(frozenset(genesis.peers), frozenset(genesis.witnesses), members=named)

    @classmethod
    def after(cls, run: Run, roster: Roster, voters: "VoterSet | None" = None, service: Service = ()) -> "VoterSet":
        """The electorate after a round that `voters` (the charter's, if left out) committed with this roster.

        Under quorum kind `available` the first round still takes a quorum, since a run begins together. If founders
        have ended the roster's term, they gave its peers up, so `voters` stay the electorate.
        """
        if voters is not None and roster.ballot.term < voters.term:
            return cls(voters.peers, voters.witnesses, term=voters.term, members=voters.members, service=service)
        is_committee = run.charter.quorum.kind == "committee"
        participants = (
            choose_committee(roster.signed, service)
            if is_committee
            else [s for s in roster.participants if not s.leaves]
        )
        if not any(participant.dialable for participant in participants):
            participants = roster.participants  # the peers that stay could not lead
        return cls(
            frozenset(participant.peer for participant in participants),
            frozenset(run.charter.genesis.witnesses) if voters is None else voters.witnesses,
            frozenset(participant.peer for participant in participants if not participant.dialable),
            term=0 if voters is None else voters.term,
            allows_minority=run.charter.quorum.kind == "available",
            members=frozenset(
                (participant.peer, participant.member) for participant in participants if not is_committee
            ),
            passports=frozenset(
                participant.passport for participant in participants if participant.passport is not None
            ),
            service=service,
        )


def named_members(peers: Sequence[PeerId], members: Sequence[str]) -> frozenset[tuple[PeerId, str]]:
    """Peers with their members, where a document names both in the same order; "" stands for a peer by itself."""
    return frozenset((peer, member) for peer, member in zip(peers, members, strict=False) if member)


def _admits(rules: Rules, signed: SignedPassport) -> bool:
    """Whether these rules admit a passport, its expiry aside."""
    return isinstance(rules.admit(signed, signed.payload.peer_id, signed.payload.not_before), Admitted)


def sample_peers(peers: Sequence[PeerId], most: int, salt: str) -> list[PeerId]:
    """All `peers`, or `most` of them, which depend on `salt`, if there are more."""
    if len(peers) <= most:
        return list(peers)
    return sorted(peers, key=lambda peer: hashlib.sha256(f"{salt}/{peer}".encode()).digest())[:most]


@lru_cache(_REMEMBERED_ORDERS)
def _leaders(voter_set: VoterSet, run_id: str, round_number: int, first: int) -> list[PeerId]:
    """The leaders from attempt `first` on, in order. Cached, since every join, value and frame asks for them."""

    def place(peer: PeerId) -> bytes:
        return hashlib.sha256(f"{run_id}/{round_number}/{first}/{peer}".encode()).digest()

    return sorted(voter_set.eligible_leaders, key=place)


def build_roster(
    run: Run,
    voter_set: VoterSet,
    round_number: int,
    ballot: wire.Ballot,
    joins: Sequence[tuple[wire.Sealed, Participant]],
    refused: tuple[wire.Sealed, ...] = (),
    same_address: tuple[tuple[int, ...], ...] = (),
) -> wire.Roster:
    """The roster of these verified joins, for the leader to sign.

    Paxos and the choice of voters rest on signatures alone. So the voters of the round keep their signed joins, and so
    do the peers that vote next if all updates count.
    """
    short: dict[PeerId, Participant] = {}
    if allows_compact_entries(run):
        participants = tuple(
            sorted((participant for _, participant in joins), key=lambda participant: participant.peer)
        )
        sites = sites_of(run, participants, same_address)
        voters = _voters(voter_set, Roster(round_number, ballot, participants, (), refused=refused, sites=sites))
        short = {
            participant.peer: participant
            for participant in participants
            if may_be_compact(participant) and participant.peer not in voters
        }
    signed = tuple(sealed for sealed, participant in joins if participant.peer not in short)
    return wire.Roster(
        run.id, round_number, ballot, signed, run.rules.in_force, pack_entries(short.values()), refused, same_address
    )


def check_voters_signed(voter_set: VoterSet, roster: Roster) -> None:
    """Raises ProtocolError if a voter of this round or the next has a short seat."""
    short = {participant.peer for participant in roster.participants if participant.is_compact}
    if short and not short.isdisjoint(_voters(voter_set, roster)):
        raise ProtocolError("a roster that lacks the signed join of a voter")


def _voters(voter_set: VoterSet, roster: Roster) -> frozenset[PeerId]:
    service = service_after(voter_set.origin.service, roster, [roster.update_bitmap])
    return voter_set.voters.union(participant.peer for participant in choose_committee(roster, service))
