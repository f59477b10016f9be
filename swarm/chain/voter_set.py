"""Determines who votes on a round, what counts as a quorum, and who leads each attempt.

All of this follows from the last record, or from the charter for round 1, so every peer computes the same. Votes are
counted by member (`vote_weights.py`), and the voters' `rule` says how many of them decide (`voting/rule.py`).

If a run loses its quorum for good, its founders can sign a *restart* that names new voters. Each restart begins a new
*term*, whose ballots outrank all earlier ones.
"""

import hashlib
from collections.abc import Iterable, Sequence, Set
from dataclasses import dataclass, field
from functools import cached_property, lru_cache

from swarm.chain.absent_voters import AbsentVoter, is_still_admitted
from swarm.chain.committee import Service, choose_committee, possible_voters, service_after
from swarm.chain.compact_entries import allows_compact_entries, may_be_compact, pack_entries
from swarm.chain.participant import Participant
from swarm.chain.roster import Roster, sites_of
from swarm.chain.run import Run
from swarm.chain.vote_weights import VoteWeights, assign_vote_weights
from swarm.chain.voting.factory import choose_voting_rule
from swarm.chain.voting.rule import VotingRule
from swarm.charter import faults
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted
from swarm.charter.epochs import GENESIS_RULES, Rules
from swarm.charter.passport import SignedPassport
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.wire import Ballot

_CACHED_LEADER_ORDERS = 64


@dataclass(frozen=True)
class VoterSet:
    """The voters of one round."""

    peers: frozenset[PeerId]
    """The voters that hold the model: the last roster with `absent`, its committee, or the genesis peers."""
    witnesses: frozenset[PeerId]
    """The voters that hold no model."""
    undialable: frozenset[PeerId] = frozenset()
    """The voting peers that accept no incoming connections."""
    term: int = 0
    """The term of the founders' restart in force, or 0 if there has been none."""
    restarts: tuple[bytes, ...] = ()
    """The restarts that have led to these voters, in order of term. The next record carries them, and empties this."""
    replaced: VoterSet | None = None
    """The voter set that the last of those restarts replaced."""
    quorum_kind: str = "majority"
    """The charter's `quorum.kind`, if a record has chosen these voters. It serves only to choose `rule`."""
    members: frozenset[tuple[PeerId, str]] = frozenset()
    """Pairs of a peer and its member. A peer that is not listed has a vote of its own."""
    passports: frozenset[SignedPassport] = field(default=frozenset(), compare=False, repr=False)
    """The voters' passports in the last record. Voters that a charter or a restart names have none here."""
    service: Service = ()
    """For each peer, the count of rounds in which it has helped (`committee.py`). After a restart, use `origin`'s."""
    max_faults: int = 0
    """The charter's `quorum.faults` as of the last record. Read `faults` for what these voters can tolerate."""
    absent: frozenset[PeerId] = frozenset()
    """The voting peers that were not in the last roster, and have kept their vote (`absent_voters.py`)."""
    stopped: frozenset[PeerId] = frozenset()
    """Those in `absent` that have stopped cleanly, and vote only as long as `quorum.faults` needs them."""

    @cached_property
    def voters(self) -> frozenset[PeerId]:
        """All voters, including witnesses."""
        return self.peers | self.witnesses

    @cached_property
    def vote_weights(self) -> VoteWeights:
        return assign_vote_weights(self.peers, self.witnesses, dict(self.members))

    @property
    def origin(self) -> VoterSet:
        """The voter set that the last record left, before any restart."""
        return self if self.replaced is None else self.replaced.origin

    def of_term(self, term: int) -> VoterSet | None:
        """Return this voter set or one that it has replaced, whichever has this term, or None if none has."""
        if term == self.term:
            return self
        return None if self.replaced is None else self.replaced.of_term(term)

    # --- quorums ------------------------------------------------------------------------------------------------------

    @cached_property
    def faults(self) -> int:
        """How many faulty members these voters tolerate. With more than (N - 1) / 3, the others would be no quorum."""
        return min(self.max_faults, faults.max_faults(self.vote_weights.total))

    @cached_property
    def rule(self) -> VotingRule:
        """The voting rule of these voters."""
        rule_class = choose_voting_rule(self.quorum_kind, self.faults)
        return rule_class(self.peers, self.witnesses, self.members, self.vote_weights, self.faults)

    @property
    def quorum_threshold(self) -> float:
        """The number of votes that a quorum must exceed."""
        return (self.vote_weights.total + self.faults) / 2

    def has_quorum(self, peers: Iterable[PeerId]) -> bool:
        """Return whether `peers` have more votes than `quorum_threshold`."""
        return self.rule.has_quorum(peers)

    def includes_honest(self, peers: Iterable[PeerId]) -> bool:
        """Return whether `peers` have more votes than may be faulty."""
        return self.vote_weights.count(peers) > self.faults

    def withdrawn(self, rules: Rules) -> frozenset[PeerId]:
        """Return the voters whose votes do not count, because `rules` refuse their passports in the last record.

        They still count towards the total weight. Removing them would create a second voter set for the same round, and
        the quorums of two different sets need not have a voter in common.
        """
        if rules.in_force == GENESIS_RULES:
            return frozenset()
        return frozenset(passport.payload.peer_id for passport in self.passports if not _admits(rules, passport))

    @property
    def is_thin(self) -> bool:
        """Whether the loss of a single voter could leave no quorum."""
        shares = self.vote_weights.shares
        heaviest = max(shares, key=lambda peer: shares[peer])
        return not self.has_quorum(self.voters - {heaviest})

    # --- leaders ------------------------------------------------------------------------------------------------------

    @cached_property
    def eligible_leaders(self) -> frozenset[PeerId]:
        """The voters that take turns to lead: those that can be dialled, or all if none can. Witnesses never lead."""
        dialable = self.peers - self.undialable
        return dialable if dialable else self.peers

    @cached_property
    def leader_turns(self) -> tuple[tuple[PeerId, ...], ...]:
        """The eligible leaders, grouped so that one peer of each group leads before a new order is drawn.

        If members may be faulty, a member's peers share one turn. It could otherwise lead almost every attempt.
        """
        member_of = self.rule.answerable_members
        turns: dict[tuple[str, str], list[PeerId]] = {}
        for peer in sorted(self.eligible_leaders):
            key = ("member", member_of[peer]) if peer in member_of else ("peer", peer)
            turns.setdefault(key, []).append(peer)
        return tuple(tuple(peers) for peers in turns.values())

    def ballot(self, run_id: str, round_number: int, attempt: int) -> Ballot:
        """Return the ballot of an attempt, which names its only possible leader.

        The eligible voters lead in a pseudo-random order. Once each of them has led, a new order is drawn.
        """
        turn = (attempt - 1) % len(self.leader_turns)
        leaders = _leader_order(self, run_id, round_number, attempt - turn)
        return Ballot(attempt, leaders[turn], self.term)

    def has_ballot(self, run_id: str, round_number: int, ballot: Ballot) -> bool:
        """Return whether a ballot names the right leader for its attempt and term."""
        voter_set = self.of_term(ballot.term)
        if voter_set is None or ballot.attempt < 1:
            return False
        return ballot == voter_set.ballot(run_id, round_number, ballot.attempt)

    # --- from one round to the next -----------------------------------------------------------------------------------

    @classmethod
    def genesis(cls, run: Run) -> VoterSet:
        """Return the voters of round 1, which the charter names."""
        genesis = run.charter.genesis
        members = named_members(genesis.peers, genesis.members)
        max_faults = run.genesis.charter.quorum.faults
        return cls(frozenset(genesis.peers), frozenset(genesis.witnesses), members=members, max_faults=max_faults)

    def _kept_without(self, missing: Set[PeerId], present_members: Set[str], dialable_members: Set[str]) -> set[PeerId]:
        """Return the missing voters that would keep their vote after a roster.

        Args:
            present_members: The members that have a peer in that roster which stays.
            dialable_members: Those of them for which such a peer is dialable.
        """
        member_of = dict(self.members)
        named = {peer for peer in missing if member_of.get(peer, OPEN_MEMBER) != OPEN_MEMBER}
        kept = {peer for peer in named if member_of[peer] not in present_members}

        # Only dialable peers lead. A faulty leader that left out those of all other members would lead every attempt.
        dialable = named - self.undialable
        leading_members = {*dialable_members, *(member_of[peer] for peer in kept & dialable)} - {OPEN_MEMBER}
        if self.rule.may_all_lie(leading_members):
            kept |= {peer for peer in dialable if member_of[peer] not in leading_members}
        return kept

    def replaceable(self, missing: Set[PeerId]) -> frozenset[PeerId]:
        """Return the missing voters that a record would replace, as opposed to those that keep their vote anyway."""
        if not self.max_faults:
            return frozenset(missing)
        present = {peer: member for peer, member in self.members if peer not in missing}
        dialable_members = {member for peer, member in present.items() if peer not in self.undialable}
        return frozenset(missing - self._kept_without(missing, set(present.values()), dialable_members))

    def absent_from(self, run: Run, roster: Roster) -> tuple[AbsentVoter, ...]:
        """Return the voters that a value with this roster must list as absent. `run` has the value's rules."""
        if not run.charter.quorum.faults or roster.ballot.term < self.term:
            return ()
        staying = [participant for participant in roster.participants if not participant.leaves]
        staying_members = {participant.member for participant in staying}
        dialable_members = {participant.member for participant in staying if participant.dialable}
        missing = self.peers.difference(roster.index)
        leaving = {participant.peer for participant in roster.participants if participant.leaves} & self.peers
        if not staying_members:
            leaving.clear()  # `after` keeps them as voters, because nobody could take over
        stopped = (self.stopped & missing) | leaving if run.rules.has_log else frozenset[PeerId]()

        def list_kept(peers: Set[PeerId]) -> tuple[AbsentVoter, ...]:
            return self._list_absent(run, self._kept_without(peers, staying_members, dialable_members), stopped)

        # Members that have stopped keep their votes, in the order of their names, until there are enough.
        member_of = dict(self.members)
        stopped_members = {member_of[peer] for peer in stopped if peer in member_of} - staying_members
        offline = (missing - stopped) | {peer for peer in stopped if member_of.get(peer) in staying_members}
        absent = list_kept(offline)
        next_voters = VoterSet.after(run, roster, self, absent=absent)
        for member in sorted(stopped_members):
            if next_voters.has_votes_for(self.faults_to_keep(run)):
                break
            offline |= {peer for peer in stopped if member_of.get(peer) == member}
            absent = list_kept(offline)
            next_voters = VoterSet.after(run, roster, self, absent=absent)

        # If the next round would need a voter that is offline, all that leave keep their votes. The run then resumes
        # when enough of them return, whichever those are.
        if not absent or next_voters.has_quorum(next_voters.voters - next_voters.absent):
            return absent
        return list_kept(offline | leaving)

    def faults_to_keep(self, run: Run) -> int:
        """Return the tolerance that a clean stop must not lower: the present one, unless the rules now allow less."""
        return min(self.faults, faults.fault_tolerance(run.charter, run.rules.revoked).faults)

    def has_votes_for(self, fault_count: int, without: Set[PeerId] = frozenset()) -> bool:
        """Return whether these voters, less some peers, have enough votes to tolerate this many faults.

        The volunteers' joint vote does not count, because it is lost as soon as they are offline.
        """
        member_of = dict(self.members)
        peers = {peer for peer in self.peers - without if member_of.get(peer) != OPEN_MEMBER}
        # Beside volunteers alone, witnesses have no votes of their own.
        votes = assign_vote_weights(peers, self.witnesses - without, member_of).total if peers else 0
        return faults.max_faults(votes) >= fault_count

    def _list_absent(self, run: Run, peers: Iterable[PeerId], stopped: Set[PeerId]) -> tuple[AbsentVoter, ...]:
        """Return the entries of those among some voters that the rules still admit."""
        member_of = dict(self.members)
        passport_of = {passport.payload.peer_id: passport for passport in self.passports}
        absent: list[AbsentVoter] = []
        for peer in sorted(peers):
            passport = passport_of.get(peer)
            if is_still_admitted(run.rules, peer, member_of[peer], passport):
                encoded = b"" if passport is None else passports.encode(passport)
                is_dialable = peer not in self.undialable
                absent.append(AbsentVoter(peer, member_of[peer], is_dialable, encoded, has_stopped=peer in stopped))
        return tuple(absent)

    @classmethod
    def after(
        cls,
        run: Run,
        roster: Roster,
        voters: VoterSet | None = None,
        service: Service = (),
        absent: Sequence[AbsentVoter] = (),
    ) -> VoterSet:
        """Return the voters of the round after the one that `voters` committed with `roster`.

        `voters` defaults to those in the charter, and `service` and `absent` are from the round's value. Only this
        method allows a minority, so even with the `available` quorum the first round needs a majority, and a run begins
        as one chain.
        """
        max_faults = run.charter.quorum.faults
        # A roster from before a restart consists of the peers that the founders have replaced, so the voters stay.
        if voters is not None and roster.ballot.term < voters.term:
            return cls(
                voters.peers,
                voters.witnesses,
                term=voters.term,
                members=voters.members,
                service=service,
                max_faults=max_faults,
            )

        roster = possible_voters(run, roster)
        if run.charter.quorum.kind == "committee":
            chosen = _with_a_leader(choose_committee(roster.signed, service), roster)
            members = []  # every peer has a vote of its own, whatever its member
        else:
            chosen = _with_a_leader([entry for entry in roster.participants if not entry.leaves], roster)
            members = [(entry.peer, entry.member) for entry in (*chosen, *absent)]

        entries = (*chosen, *absent)
        known_passports = [participant.passport for participant in chosen]
        known_passports += [voter.signed_passport() for voter in absent]
        return cls(
            peers=frozenset(entry.peer for entry in entries),
            witnesses=frozenset(run.charter.genesis.witnesses) if voters is None else voters.witnesses,
            undialable=frozenset(entry.peer for entry in entries if not entry.dialable),
            term=0 if voters is None else voters.term,
            quorum_kind=run.charter.quorum.kind,
            members=frozenset(members),
            passports=frozenset(passport for passport in known_passports if passport is not None),
            service=service,
            max_faults=max_faults,
            absent=frozenset(voter.peer for voter in absent),
            stopped=frozenset(voter.peer for voter in absent if voter.has_stopped),
        )


def _with_a_leader(chosen: Sequence[Participant], roster: Roster) -> Sequence[Participant]:
    """Return the chosen voters, or the whole roster if none of them could lead."""
    return chosen if any(participant.dialable for participant in chosen) else roster.participants


def named_members(peers: Sequence[PeerId], members: Sequence[str]) -> frozenset[tuple[PeerId, str]]:
    """Pair peers with their members, which a document lists in the same order. An empty name means no member."""
    return frozenset((peer, member) for peer, member in zip(peers, members, strict=False) if member)


def _admits(rules: Rules, signed: SignedPassport) -> bool:
    """Return whether these rules admit a passport, regardless of its expiry."""
    return isinstance(rules.admit(signed, signed.payload.peer_id, signed.payload.not_before), Admitted)


def sample_peers(peers: Sequence[PeerId], count: int, salt: str) -> list[PeerId]:
    """Return a pseudo-random sample of `count` peers that depends on `salt`, or all peers if there are no more."""
    if len(peers) <= count:
        return list(peers)
    return sorted(peers, key=lambda peer: hashlib.sha256(f"{salt}/{peer}".encode()).digest())[:count]


@lru_cache(_CACHED_LEADER_ORDERS)
def _leader_order(voter_set: VoterSet, run_id: str, round_number: int, first_attempt: int) -> list[PeerId]:
    """Return the leaders from `first_attempt` on. They are cached, because every join and value needs them."""

    def rank(peer: PeerId) -> tuple[bool, bytes]:
        lot = hashlib.sha256(f"{run_id}/{round_number}/{first_attempt}/{peer}".encode()).digest()
        return peer in voter_set.absent, lot  # a voter that missed the last round is probably still offline

    leaders = [min(peers, key=rank) for peers in voter_set.leader_turns]
    return sorted(leaders, key=rank)


def build_roster(
    run: Run,
    voter_set: VoterSet,
    round_number: int,
    ballot: wire.Ballot,
    joins: Sequence[tuple[wire.Sealed, Participant]],
    refused: tuple[wire.Sealed, ...] = (),
    same_address: tuple[tuple[int, ...], ...] = (),
) -> wire.Roster:
    """Build the roster of these verified joins for the leader to sign, with compact entries wherever they are allowed.

    A *join* is a peer's signed request to take part. A *compact entry* replaces it by a short, unsigned summary.

    Paxos and the choice of voters must rest on signatures alone. So this round's voters keep their signed joins, and so
    do the peers that would vote next if all updates counted.
    """
    compact: dict[PeerId, Participant] = {}
    if allows_compact_entries(run):
        participants = tuple(sorted((participant for _, participant in joins), key=lambda entry: entry.peer))
        sites = sites_of(run, participants, same_address)
        draft = Roster(round_number, ballot, participants, (), refused=refused, sites=sites)
        voters = _current_and_next_voters(voter_set, draft)
        for participant in participants:
            if may_be_compact(participant) and participant.peer not in voters:
                compact[participant.peer] = participant

    signed_joins = tuple(signed for signed, participant in joins if participant.peer not in compact)
    entries = pack_entries(compact.values())
    return wire.Roster(run.id, round_number, ballot, signed_joins, run.rules.in_force, entries, refused, same_address)


def check_voters_signed(voter_set: VoterSet, roster: Roster) -> None:
    """Check that every voter of this round or the next is in the roster with a signed join, if it is there at all.

    Raises:
        ProtocolError: Such a voter has only a compact entry.
    """
    compact = {participant.peer for participant in roster.participants if participant.is_compact}
    if compact and not compact.isdisjoint(_current_and_next_voters(voter_set, roster)):
        raise ProtocolError("a roster that lacks the signed join of a voter")


def _current_and_next_voters(voter_set: VoterSet, roster: Roster) -> frozenset[PeerId]:
    service = service_after(voter_set.origin.service, roster, [roster.update_bitmap])
    return voter_set.voters.union(participant.peer for participant in choose_committee(roster, service))
