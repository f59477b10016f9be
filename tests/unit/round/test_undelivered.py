"""Tests of which peers sit out after an attempt whose results were empty for lack of their updates."""

from collections.abc import Iterable

from swarm.chain.participant import Participant
from swarm.chain.roster import Roster
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.round.checking.undelivered import Backoff, find_undelivered
from swarm.round.open_round import OpenRound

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


def test_follower_that_lacks_a_few_results_finds_the_same_peers() -> None:
    assert find_undelivered(ROSTER, 5 * [empty_result(FIRST_REGION)], awaited=3) == SECOND_REGION


def test_owner_cannot_make_others_sit_out_by_sending_its_results_first() -> None:
    lie = empty_result(range(3, 6))

    assert not find_undelivered(ROSTER, 4 * [lie], awaited=4)
    assert not find_undelivered(ROSTER, [*3 * [lie], *2 * [empty_result(FIRST_REGION)]], awaited=3)


def test_two_groups_cannot_take_turns_in_failing_a_rounds_attempts() -> None:
    open_round = OpenRound(began_s=0.0)
    for attempt, peer in enumerate(PEERS[:2], start=1):
        open_round.set_attempt(attempt)
        open_round.note_undelivered(attempt, frozenset({peer}))

    assert open_round.sitting_out == set(PEERS[:2])


def failed_rounds(broken_rounds: Iterable[int]) -> list[int]:
    """Return the rounds that lose an attempt, if the second region fails whenever it takes part in one of these."""
    backoff = Backoff()
    failed = []
    for round_number in broken_rounds:
        if not backoff.sitting_out(round_number):
            backoff.note_undelivered(round_number, SECOND_REGION, "oslo", faults=0)
            failed.append(round_number)
    return failed


def test_peers_that_always_fail_are_tried_in_every_eighth_round() -> None:
    assert failed_rounds(range(1, 40)) == [1, 2, 4, 8, 16, 24, 32]


def test_peers_that_have_long_been_back_start_afresh() -> None:
    assert failed_rounds([*range(1, 9), *range(30, 34)]) == [1, 2, 4, 8, 30, 31, 33]


def test_rollback_ends_the_sitting_out() -> None:
    assert failed_rounds([*range(11, 19), *range(5, 9)]) == [11, 12, 14, 18, 5, 6, 8]


def test_failure_of_another_peer_keeps_nobody_out_for_longer() -> None:
    backoff = Backoff()
    backoff.note_undelivered(1, SECOND_REGION, "oslo", faults=0)
    backoff.note_undelivered(2, SECOND_REGION, "oslo", faults=0)
    backoff.note_undelivered(3, frozenset({PEERS[0]}), "oslo", faults=0)

    assert backoff.sitting_out(3) == {PEERS[0], *SECOND_REGION}
    assert not backoff.sitting_out(4)


def test_failures_count_only_under_more_leaders_than_may_be_faulty() -> None:
    backoff = Backoff()
    for round_number in (1, 2):
        backoff.note_undelivered(round_number, SECOND_REGION, "oslo", faults=1)
    assert not backoff.sitting_out(2)

    backoff.note_undelivered(3, SECOND_REGION, "madrid", faults=1)
    backoff.note_undelivered(4, {PEERS[0], *SECOND_REGION}, "oslo", faults=1)
    assert backoff.sitting_out(5) == SECOND_REGION


def test_only_the_counted_peers_return_early() -> None:
    backoff = Backoff()
    for round_number in (1, 2):
        backoff.note_undelivered(round_number, SECOND_REGION, "oslo", faults=0)

    backoff.note_counted(2, {PEERS[3]})

    assert backoff.sitting_out(3) == set(PEERS[4:])
