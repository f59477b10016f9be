"""Tests what the protocol expects of every voting rule, and then what sets each rule apart."""

from collections.abc import Iterator, Sequence
from itertools import combinations, product
from unittest.mock import Mock

import pytest

from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.chain.voting.crashes import ToleratesCrashes
from swarm.chain.voting.lies import MAX_PEERS_PER_MEMBER, ToleratesLies
from swarm.chain.voting.rule import ReadValue, VotedValue, VotingRule
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.legacy.available_quorum import AvailableQuorum
from swarm.net import wire
from tests.simulation import peer_identity
from tests.unit.chain.samples import STRANGER, make_chain, small_charter

PEERS = tuple(sorted(peer_identity(number).peer_id for number in range(5)))
EVERYBODY = frozenset(PEERS)
WITNESS = PeerId("witness")
MEMBERS = frozenset(zip(PEERS, "aabcd", strict=True))
(SAMPLE,) = make_chain(Run(small_charter(5)), rounds=1, fleet=5)
ROSTER = SAMPLE.roster

MAJORITY = VoterSet(EVERYBODY, frozenset({WITNESS}), members=MEMBERS).rule
COMMITTEE = VoterSet(frozenset(PEERS[:3]), frozenset()).rule
LIES = VoterSet(EVERYBODY, frozenset(), members=MEMBERS, max_faults=1).rule
AVAILABLE = VoterSet(EVERYBODY, frozenset(), quorum_kind="available").rule
WITHOUT_FORKS = {"majority": MAJORITY, "committee": COMMITTEE, "lies": LIES}
RULES = WITHOUT_FORKS | {"available": AVAILABLE}

every_rule = pytest.mark.parametrize("rule", RULES.values(), ids=RULES)
every_rule_without_forks = pytest.mark.parametrize("rule", WITHOUT_FORKS.values(), ids=WITHOUT_FORKS)


def subsets(peers: frozenset[PeerId]) -> Iterator[frozenset[PeerId]]:
    for size in range(len(peers) + 1):
        yield from map(frozenset, combinations(sorted(peers), size))


def voters_of(rule: VotingRule) -> frozenset[PeerId]:
    return rule.peers | rule.witnesses


def vote(attempt: int, value: bytes) -> wire.Accepted:
    return wire.Accepted(wire.Ballot(attempt, PEERS[0]), value)


def reading(roster: Sequence[PeerId] = PEERS, *, is_unwanted: bool) -> ReadValue:
    return lambda _value: VotedValue(roster, is_unwanted)


# --- every rule -------------------------------------------------------------------------------------------------------


def test_suite_covers_every_implementation() -> None:
    implementations = {*VotingRule.__subclasses__()}
    implementations |= {subclass for parent in implementations for subclass in parent.__subclasses__()}

    assert {type(rule) for rule in RULES.values()} == implementations


@every_rule
def test_a_quorum_suffices_for_every_phase(rule: VotingRule) -> None:
    for quorum in filter(rule.has_quorum, subsets(voters_of(rule))):
        assert rule.may_continue(quorum)
        assert rule.has_enough_promises(quorum, awaited=voters_of(rule))
        assert rule.may_close(quorum - rule.witnesses)
        assert rule.decides(quorum, PEERS)


@every_rule
def test_strangers_count_for_nothing(rule: VotingRule) -> None:
    strangers = {PeerId(f"stranger {number}") for number in range(9)}

    assert not rule.may_close(strangers)
    assert not rule.decides(strangers, strangers)
    assert not rule.has_enough_promises(strangers, awaited=rule.peers)
    assert rule.certificate_signers(strangers) == []
    assert rule.convincing_holders(strangers, ROSTER, ROSTER.ballot) == []


@every_rule
def test_the_certificate_of_a_decision_decides_too(rule: VotingRule) -> None:
    for votes, roster in product(subsets(voters_of(rule)), subsets(rule.peers)):
        assert rule.decides(rule.certificate_signers(sorted(votes)), roster) == rule.decides(votes, roster)


@every_rule
def test_two_decisions_with_one_roster_share_an_honest_voter(rule: VotingRule) -> None:
    for roster in subsets(rule.peers):
        deciding = [votes for votes in subsets(voters_of(rule)) if rule.decides(votes, roster)]
        for first, second in product(deciding, repeat=2):
            assert rule.vote_weights.count(first & second) > rule.faults


@every_rule
@pytest.mark.parametrize("is_unwanted", [False, True])
def test_a_decided_value_is_proposed_again_by_every_quorum(rule: VotingRule, is_unwanted: bool) -> None:
    quorums = list(filter(rule.has_quorum, subsets(voters_of(rule))))
    for deciders, promised in product(quorums, repeat=2):
        votes = {peer: vote(2, b"decided") if peer in deciders else vote(1, b"older") for peer in promised}

        chosen = rule.vote_to_propose_again(
            votes, promised - rule.witnesses, promised & rule.witnesses, reading(is_unwanted=is_unwanted)
        )

        assert chosen == vote(2, b"decided")


@every_rule
def test_a_leader_makes_a_new_value_if_nobody_has_voted(rule: VotingRule) -> None:
    assert rule.vote_to_propose_again({}, rule.peers, rule.witnesses, reading(is_unwanted=False)) is None


@every_rule
def test_unverified_endorsements_never_support_a_vote(rule: VotingRule) -> None:
    forged = wire.seal(STRANGER, wire.Endorsement("", 1, ROSTER.ballot, SAMPLE.digest))

    with pytest.raises(ProtocolError):
        rule.check_endorsements([forged], verify=Mock(side_effect=ProtocolError("forged")))


@every_rule
def test_a_witness_accepts_the_evidence_that_a_leader_picks(rule: VotingRule) -> None:
    later_ballot = wire.Ballot(ROSTER.ballot.attempt + 1, PEERS[0])
    for signers, ballot in product(subsets(EVERYBODY), (ROSTER.ballot, later_ballot)):
        evidence = rule.convincing_holders(signers, ROSTER, ballot)

        assert set(evidence) <= signers & rule.possible_holders(ROSTER)
        assert rule.convincing_holders(set(evidence), ROSTER, ballot) == evidence
    assert rule.convincing_holders(EVERYBODY, ROSTER, ROSTER.ballot)


@every_rule
def test_a_quorum_moves_everybody_on(rule: VotingRule) -> None:
    for quorum in filter(rule.has_quorum, subsets(voters_of(rule))):
        assert rule.believes(quorum)
        assert rule.may_leave(7, quorum)
    assert rule.may_leave(1, {PEERS[0]})


@every_rule
def test_a_peer_without_a_leader_polls_every_other_leader(rule: VotingRule) -> None:
    assert set(rule.voters_to_poll(rule.peers, needs_news=True)) >= rule.peers
    assert rule.record_recipients >= rule.peers


@every_rule
def test_nobody_is_shut_out_without_a_fault(rule: VotingRule) -> None:
    assert rule.has_room_for("a", rule.peers)
    assert rule.avoided_owners(ROSTER, frozenset()) == frozenset()
    assert rule.peers_to_leave_out(ROSTER.participants, (), attempt=3) == []


@every_rule
def test_a_refused_owner_is_avoided(rule: VotingRule) -> None:
    assert PEERS[1] in rule.avoided_owners(ROSTER, frozenset({PEERS[1]}))


@every_rule
def test_volunteers_are_never_trusted(rule: VotingRule) -> None:
    assert not rule.trusts(OPEN_MEMBER)


@every_rule_without_forks
def test_nothing_proceeds_without_a_quorum(rule: VotingRule) -> None:
    for minority in subsets(voters_of(rule)):
        if not rule.has_quorum(minority):
            assert not rule.may_continue(minority)
            assert not rule.has_enough_promises(minority, awaited=minority)
            assert not rule.decides(minority, minority)


# --- the differences --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("votes", "max_faults", "expected"), [(5, 0, ToleratesCrashes), (3, 1, ToleratesCrashes), (4, 1, ToleratesLies)]
)
def test_lies_are_tolerated_if_the_charter_asks_and_the_votes_suffice(
    votes: int, max_faults: int, expected: type[VotingRule]
) -> None:
    assert type(VoterSet(frozenset(PEERS[:votes]), frozenset(), max_faults=max_faults).rule) is expected


def test_one_member_is_believed_only_if_no_lie_is_tolerated() -> None:
    one_member = set(PEERS[:2])

    assert MAJORITY.believes(one_member)
    assert MAJORITY.believes(())
    assert not LIES.believes(one_member)
    assert not LIES.believes(())
    assert not LIES.may_leave(2, one_member)


def test_no_single_peer_is_believed_if_a_lie_is_tolerated() -> None:
    assert not any(LIES.believes({peer}) for peer in voters_of(LIES))


def test_a_member_that_may_lie_cannot_fill_the_roster() -> None:
    too_many = [PeerId(str(number)) for number in range(MAX_PEERS_PER_MEMBER + 1)]

    assert MAJORITY.has_room_for("a", too_many)
    assert not LIES.has_room_for("a", too_many)
    assert LIES.has_room_for(OPEN_MEMBER, too_many)


def test_an_unwanted_value_is_abandoned_only_if_the_promises_prove_it_undecided() -> None:
    votes = {PEERS[0]: vote(1, b"value")}

    def choice(rule: VotingRule, *, is_unwanted: bool) -> wire.Accepted | None:
        return rule.vote_to_propose_again(votes, EVERYBODY, frozenset(), reading(is_unwanted=is_unwanted))

    assert choice(MAJORITY, is_unwanted=True) is None
    assert choice(MAJORITY, is_unwanted=False) == votes[PEERS[0]]
    assert choice(LIES, is_unwanted=True) == votes[PEERS[0]]
    assert choice(AVAILABLE, is_unwanted=True) == votes[PEERS[0]]


def test_a_minority_does_not_wait_for_the_rest_of_a_voted_roster() -> None:
    present = frozenset(PEERS[:2])
    votes = {PEERS[0]: vote(1, b"value")}

    assert isinstance(AVAILABLE, AvailableQuorum)
    assert AVAILABLE.vote_to_propose_again(votes, present, frozenset(), reading(is_unwanted=False)) is None
    assert AVAILABLE.vote_to_propose_again(votes, present, frozenset(), reading(PEERS[:2], is_unwanted=False))
