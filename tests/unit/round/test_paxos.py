"""Tests that a round never chooses two values, whatever the network does and whoever crashes.

The tests run the real acceptor functions in a small model of Paxos. A leader begins an attempt under a ballot. Peers
join it, which promises to refuse lower ballots and reports their latest vote. With a quorum of joins, the leader
proposes the value of the highest reported vote, or a new one. A value is chosen once a quorum has a vote for it in
one ballot on disk, even if no peer knows that.

Messages are reordered, dropped and duplicated. A crash loses everything except what the acceptor made durable, and may
happen between a write and the message that it allows. A leader that restarts may lead the same ballot again.

Quorums count members, so some peers in the model belong to the same member. A new value either commits a new model or
rejects it, depending on the peers' opinions of its quality that have reached the leader.

Two drivers run the same model: a stateful machine, which shrinks the failures that it finds, and seeded random walks,
which explore further.
"""

import random
from collections.abc import Collection, Sequence, Set
from dataclasses import dataclass

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from swarm.chain.voter_set import VoterSet
from swarm.chain.voting.crashes import ToleratesCrashes
from swarm.chain.voting.rule import highest
from swarm.identity.peer_id import PeerId
from swarm.net.wire import Accepted, Ballot
from swarm.round.votes.acceptor import AcceptorState, accept, promise
from tests.long import example_count

ROUND = 1
LEADER_IDS = tuple(PeerId(name) for name in "abcde")
NOBODY: frozenset[int] = frozenset()


@dataclass(frozen=True)
class Join:
    ballot: Ballot
    sender: int
    latest_vote: Accepted | None


@dataclass(frozen=True)
class Proposal:
    ballot: Ballot
    value: bytes


@dataclass
class Attempt:
    """A leader's knowledge of its attempt, which is gone with its process."""

    ballot: Ballot
    reported_votes: dict[int, Accepted | None]
    """The latest vote of each peer that has joined."""
    is_closed: bool = False


def voter_id(peer: int) -> PeerId:
    return PeerId(str(peer))


class PaxosModel:
    """Numbered peers, their disks, and the messages on their way."""

    def __init__(self, peers: int, members: str = "") -> None:
        """The letter `members[n]` names the member of peer n. By default, each peer is a member of its own."""
        self.disks = [AcceptorState(round=0) for _ in range(peers)]
        self.attempts: dict[int, Attempt] = {}
        """The attempts in progress, by leader."""
        self.network: list[Join | Proposal] = []
        self.voters: dict[Proposal, set[int]] = {}
        """Everyone who has ever voted for each proposal."""
        self.proposed: dict[Ballot, bytes] = {}
        self.dislikes_model: dict[int, bool] = {}
        """Each peer's opinion of the new model's quality, as far as leaders know it."""
        self.skipped_values = 0
        """How often a leader did not propose the value of the highest reported vote."""
        ids = [voter_id(peer) for peer in range(peers)]
        memberships = frozenset(zip(ids, members, strict=False))
        self.voter_set = VoterSet(frozenset(ids), witnesses=frozenset(), members=memberships)

    def chosen_values(self) -> set[bytes]:
        return {proposal.value for proposal, voters in self.voters.items() if self._is_quorum(voters)}

    def assert_safe(self) -> None:
        assert len(self.chosen_values()) <= 1, self.voters

    def leaders_with_quorum(self) -> Sequence[int]:
        """Return the leaders that may propose, including those that already have."""
        return sorted(peer for peer, attempt in self.attempts.items() if self._is_quorum(attempt.reported_votes))

    def lead(
        self, leader: int, *, attempt: int, joining: Set[int], delayed: Set[int] = NOBODY, crashing: Set[int] = NOBODY
    ) -> None:
        """Begin an attempt. Joins of `delayed` peers stay in the network, and `crashing` peers die before sending."""
        ballot = Ballot(attempt, LEADER_IDS[leader])
        if not self._promise(leader, ballot):
            return
        self.attempts[leader] = Attempt(ballot, {leader: self._latest_vote(leader)})

        for peer in sorted(joining - {leader}):
            if not self._promise(peer, ballot):
                continue
            if peer in crashing:
                self.crash(peer)
                continue
            join = Join(ballot, peer, self._latest_vote(peer))
            self.network.append(join)
            if peer not in delayed:
                self._receive_join(join)

    def propose(self, leader: int, *, voting: Set[int], crashes: bool = False, is_reluctant: bool = False) -> None:
        """Let a leader with a quorum propose, and the `voting` peers receive its proposal at once.

        As in lead.py, the leader's own vote is on disk first, so it can crash before the proposal leaves. A reluctant
        leader objects to all reported values, and proposes one again only if it may have been chosen.
        """
        attempt = self.attempts[leader]
        attempt.is_closed = True
        value = self._value_to_propose(leader, is_reluctant=is_reluctant)
        proposal = Proposal(attempt.ballot, value)
        if not self._vote(leader, proposal):
            del self.attempts[leader]
            return

        first_value = self.proposed.setdefault(attempt.ballot, value)
        assert value == first_value, "one ballot, two values"
        if crashes:
            self.crash(leader)
            return

        self.network.append(proposal)
        for peer in sorted(voting):
            self._vote(peer, proposal)

    def deliver(self, message: Join | Proposal, peer: int) -> None:
        """Deliver a join to its leader, or a proposal to `peer`. The message stays in the network until dropped."""
        if isinstance(message, Join):
            self._receive_join(message)
        else:
            self._vote(peer, message)

    def crash(self, peer: int) -> None:
        """Let the peer lose everything but its disk."""
        self.attempts.pop(peer, None)

    def open_later_round(self, peer: int, rounds_ahead: int) -> None:
        """Let a peer that learnt the result move on. One round later, it still answers for this one."""
        state = promise(self.disks[peer], ROUND + rounds_ahead, Ballot(1, LEADER_IDS[0]))
        if state is not None:
            self.disks[peer] = state
            self.crash(peer)

    def _value_to_propose(self, leader: int, *, is_reluctant: bool) -> bytes:
        reports = self.attempts[leader].reported_votes | {leader: self._latest_vote(leader)}
        joined = {voter_id(peer) for peer in reports}
        votes = {voter_id(peer): vote for peer, vote in reports.items() if vote is not None}

        candidates = list(votes.values())
        if is_reluctant:
            rule = self.voter_set.rule
            assert isinstance(rule, ToleratesCrashes)
            candidates = [vote for vote in candidates if rule.may_be_decided(vote.value, votes, joined)]
        binding_vote = highest(candidates)
        if binding_vote != highest(list(votes.values())):
            self.skipped_values += 1
        return self._new_value() if binding_vote is None else binding_vote.value

    def _new_value(self) -> bytes:
        """Return a value that differs from all earlier ones."""
        dislikes = sum(self.dislikes_model.values())
        kind = b"rejection" if 2 * dislikes > len(self.disks) else b"commit"
        return b"%s %d" % (kind, len(self.voters))

    def _is_quorum(self, peers: Collection[int]) -> bool:
        return self.voter_set.has_quorum(voter_id(peer) for peer in peers)

    def _receive_join(self, join: Join) -> None:
        for attempt in self.attempts.values():
            if attempt.ballot == join.ballot and not attempt.is_closed:
                attempt.reported_votes[join.sender] = join.latest_vote

    def _latest_vote(self, peer: int) -> Accepted | None:
        return self.disks[peer].accepted_in(ROUND)

    def _promise(self, peer: int, ballot: Ballot) -> bool:
        state = promise(self.disks[peer], ROUND, ballot)
        if state is None:
            return False
        self.disks[peer] = state
        return True

    def _vote(self, peer: int, proposal: Proposal) -> bool:
        state = accept(self.disks[peer], ROUND, proposal.ballot, proposal.value)
        if state is None:
            return False
        self.disks[peer] = state
        self.voters.setdefault(proposal, set()).add(peer)
        return True


# These draw from five peers. The machine maps them to the peers that its model has.
PEER = st.integers(0, len(LEADER_IDS) - 1)
PEER_SET = st.sets(PEER)


class PaxosRound(RuleBasedStateMachine):
    @initialize(peers=st.integers(2, 5), members=st.text("xyz", min_size=5, max_size=5) | st.just(""))
    def begin(self, peers: int, members: str) -> None:
        self.peers = peers
        self.everyone = set(range(peers))
        self.model = PaxosModel(peers, members)

    @rule(peer=PEER, dislikes=st.booleans())
    def judge_quality(self, peer: int, dislikes: bool) -> None:
        self.model.dislikes_model[peer % self.peers] = dislikes

    @rule(leader=PEER, attempt=st.integers(1, 4), joining=PEER_SET, prompt=PEER_SET, crashing=PEER_SET)
    def lead(self, leader: int, attempt: int, joining: Set[int], prompt: Set[int], crashing: Set[int]) -> None:
        joining = joining & self.everyone
        self.model.lead(
            leader % self.peers, attempt=attempt, joining=joining, delayed=joining - prompt, crashing=crashing
        )
        self.model.assert_safe()

    @precondition(lambda self: self.model.leaders_with_quorum())
    @rule(data=st.data(), voting=PEER_SET, crashes=st.booleans(), is_reluctant=st.booleans())
    def propose(self, data: st.DataObject, voting: Set[int], crashes: bool, is_reluctant: bool) -> None:
        leader = data.draw(st.sampled_from(self.model.leaders_with_quorum()))
        self.model.propose(leader, voting=voting & self.everyone, crashes=crashes, is_reluctant=is_reluctant)
        self.model.assert_safe()

    @precondition(lambda self: self.model.network)
    @rule(data=st.data(), peer=PEER)
    def deliver(self, data: st.DataObject, peer: int) -> None:
        self.model.deliver(data.draw(st.sampled_from(self.model.network)), peer % self.peers)
        self.model.assert_safe()

    @precondition(lambda self: self.model.network)
    @rule(data=st.data())
    def drop(self, data: st.DataObject) -> None:
        self.model.network.remove(data.draw(st.sampled_from(self.model.network)))

    @rule(peer=PEER)
    def crash(self, peer: int) -> None:
        self.model.crash(peer % self.peers)

    @precondition(lambda self: self.model.chosen_values())
    @rule(peer=PEER, rounds_ahead=st.integers(1, 2))
    def open_later_round(self, peer: int, rounds_ahead: int) -> None:
        self.model.open_later_round(peer % self.peers, rounds_ahead)


TestPaxosRound = PaxosRound.TestCase
TestPaxosRound.settings = settings(max_examples=example_count(100), stateful_step_count=30)


def walk_randomly(rng: random.Random, steps: int) -> PaxosModel:
    """Take random steps in a new model, checking its safety after each one."""
    peers = rng.randint(2, 5)
    model = PaxosModel(peers, members=rng.choice(("", "xxyyz", "xxxyz", "xyxyx")))

    def draw_peers(share: float) -> Set[int]:
        return {peer for peer in range(peers) if rng.random() < share}

    for _ in range(steps):
        leaders = model.leaders_with_quorum()
        action = rng.random()
        judging_peer = rng.randrange(peers)
        model.dislikes_model[judging_peer] = rng.random() < 0.6

        if leaders and action < 0.35:
            leader = rng.choice(leaders)
            model.propose(leader, voting=draw_peers(0.4), crashes=rng.random() < 0.2, is_reluctant=rng.random() < 0.5)
        elif model.network and action < 0.6:
            model.deliver(rng.choice(model.network), rng.randrange(peers))
        elif model.network and action < 0.65:
            model.network.remove(rng.choice(model.network))
        elif action < 0.7:
            model.crash(rng.randrange(peers))
        elif model.chosen_values() and action < 0.75:
            model.open_later_round(rng.randrange(peers), rounds_ahead=rng.randint(1, 2))
        else:
            newest_attempt = max((ballot.attempt for ballot in model.proposed), default=0)
            attempt = max(1, newest_attempt + rng.choice((-1, 0, 1, 1, 1)))
            leader = rng.randrange(peers)
            joining = draw_peers(0.6)
            delayed = joining - draw_peers(0.8)
            model.lead(leader, attempt=attempt, joining=joining, delayed=delayed, crashing=draw_peers(0.1))
        model.assert_safe()
    return model


@pytest.mark.parametrize("seed", range(20))
def test_at_most_one_value_is_chosen_in_random_walks(seed: int) -> None:
    rng = random.Random(seed)

    models = [walk_randomly(rng, steps=40) for _ in range(60)]

    # The walks prove something only if they often reach the interesting states.
    chosen_values = list[bytes]()
    for model in models:
        chosen_values += model.chosen_values()
    assert len(chosen_values) > 20
    assert {value.split()[0] for value in chosen_values} == {b"commit", b"rejection"}
    assert sum(model.skipped_values for model in models) > 20


def test_a_later_leader_finds_the_value_that_was_chosen() -> None:
    model = PaxosModel(peers=3)
    model.lead(leader=0, attempt=1, joining={1})
    model.propose(leader=0, voting={1})
    (value,) = model.chosen_values()
    model.crash(0)

    model.lead(leader=2, attempt=2, joining={1})
    model.propose(leader=2, voting={1})

    assert model.proposed[Ballot(attempt=2, leader=LEADER_IDS[2])] == value


def test_restarted_leader_proposes_the_same_value_in_its_ballot() -> None:
    model = PaxosModel(peers=3)
    model.lead(leader=0, attempt=1, joining={1})
    model.propose(leader=0, voting=NOBODY, crashes=True)
    (value,) = model.proposed.values()

    model.lead(leader=0, attempt=1, joining={1, 2})
    model.propose(leader=0, voting={1, 2})

    assert model.chosen_values() == {value}


def test_of_two_votes_the_one_in_the_higher_ballot_counts() -> None:
    # Peer 0 votes alone in attempt 1, and the other two choose another value in attempt 2.
    model = PaxosModel(peers=3)
    model.lead(leader=0, attempt=1, joining={1})
    model.propose(leader=0, voting=NOBODY)
    model.lead(leader=1, attempt=2, joining={2})
    model.propose(leader=1, voting={2})
    (value,) = model.chosen_values()

    model.lead(leader=2, attempt=3, joining={0})
    model.propose(leader=2, voting={0})

    assert model.chosen_values() == {value}
