"""Tests of which peers sit out after an attempt whose results were empty for lack of their updates."""

from collections.abc import Iterable

from swarm.chain.participant import Participant
from swarm.chain.roster import Roster
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.round.undelivered import find_undelivered

PEERS = [PeerId(f"p{index}") for index in range(6)]
PARTICIPANTS = tuple(Participant(peer, peer, "", contributes=True, dialable=True, tokens=1) for peer in PEERS)
ROSTER = Roster(1, wire.Ballot(1, PEERS[0]), PARTICIPANTS, weights=(1,) * len(PEERS))
EVERYBODY = range(6)
FIRST_REGION = range(3)
SECOND_REGION = frozenset(PEERS[3:])
FULL_RESULT = wire.ChunkResult(0, ROSTER.bitmap(EVERYBODY), memoryview(b""))


def empty_result(arrived: Iterable[int]) -> wire.ChunkResult:
    statement = wire.MeanMade("run", 1, b"", 0, False, b"", 0.0, 0.0, 0.0, arrived=ROSTER.bitmap(arrived))
    signed = wire.Sealed(PEERS[0], wire.encode(statement), b"")
    return wire.ChunkResult(0, ROSTER.bitmap(()), memoryview(b""), signed)


def test_region_whose_sums_are_missing_sits_out() -> None:
    assert find_undelivered(ROSTER, 8 * [empty_result(FIRST_REGION)]) == SECOND_REGION


def test_owner_cannot_keep_its_place_by_making_the_only_mean() -> None:
    assert find_undelivered(ROSTER, [FULL_RESULT, *7 * [empty_result(FIRST_REGION)]]) == SECOND_REGION


def test_owner_cannot_keep_its_place_by_stating_that_its_update_arrived() -> None:
    assert find_undelivered(ROSTER, [empty_result(EVERYBODY), *7 * [empty_result(FIRST_REGION)]]) == SECOND_REGION


def test_owner_of_half_the_chunks_cannot_make_others_sit_out() -> None:
    assert not find_undelivered(ROSTER, 4 * [empty_result(FIRST_REGION), FULL_RESULT])


def test_nobody_sits_out_if_no_update_has_arrived() -> None:
    assert not find_undelivered(ROSTER, 8 * [empty_result(())])
