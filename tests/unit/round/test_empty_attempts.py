"""Tests which attempts omit all updates, and that absent voters cannot lead all of those."""

import pytest

from swarm.chain.voter_set import VoterSet
from swarm.identity.peer_id import PeerId
from swarm.round.timing.waiting import omits_updates

RUN_ID = "run"
ROUND = 3


def make_voter_set(count: int, absent: int) -> VoterSet:
    peers = [PeerId(f"peer-{index}") for index in range(count)]
    return VoterSet(frozenset(peers), frozenset(), max_faults=absent, absent=frozenset(peers[:absent]))


def empty_attempts(voter_set: VoterSet) -> list[int]:
    return [attempt for attempt in range(1, 18) if omits_updates(voter_set, RUN_ID, ROUND, attempt)]


def test_only_every_eighth_attempt_is_empty_if_nobody_is_absent() -> None:
    assert empty_attempts(make_voter_set(4, absent=0)) == [8, 16]


@pytest.mark.parametrize("count", range(4, 33))
def test_a_present_voter_soon_leads_an_empty_attempt(count: int) -> None:
    voter_set = make_voter_set(count, absent=(count - 1) // 3)

    leaders = {voter_set.ballot(RUN_ID, ROUND, attempt).leader for attempt in empty_attempts(voter_set)}

    assert leaders - voter_set.absent
