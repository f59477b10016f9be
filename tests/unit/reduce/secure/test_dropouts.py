"""Tests whom a group's coordinator declares missing, and whose decisions the other peers follow."""

from collections.abc import Mapping, Set

from swarm.reduce.plan import ReducePlan
from swarm.reduce.secure.dropouts import Decision, Dropouts, Report
from tests.unit.reduce.secure.rosters import numbered_members, roster_of

CHUNKS = 16
LEADER = 0
GROUP = frozenset(range(6))


def view_of(index: int, attempt: int = 1) -> Dropouts:
    """Return the view of a peer that has all the parts that anybody could send it."""
    roster = roster_of(numbered_members(len(GROUP)), attempt=attempt)
    dropouts = Dropouts(roster, ReducePlan(roster, CHUNKS, levels=1), index, GROUP)
    for sender in GROUP:
        for chunk in range(CHUNKS):
            dropouts.note_part(sender, chunk)
    return dropouts


def report_all(coordinator: Dropouts, lost_by: Mapping[int, Set[int]], silent: Set[int] = frozenset()) -> Decision:
    """Let the other peers report that they have all parts, and return the coordinator's decision."""
    missing = coordinator.decision.missing
    for author in GROUP - missing - silent - {LEADER}:
        coordinator.note_report(author, Report(missing, frozenset(lost_by.get(author, ())), has_all_parts=True))
    coordinator.review()
    return coordinator.decision


def test_the_list_is_final_once_every_owner_has_all_parts() -> None:
    coordinator = view_of(LEADER)

    assert report_all(coordinator, {}, silent={3}) == Decision()
    assert report_all(coordinator, {}) == Decision(is_final=True)


def test_after_a_dropout_the_owners_must_report_again() -> None:
    coordinator = view_of(LEADER)

    assert report_all(coordinator, {1: {3}, 2: {3}}) == Decision(frozenset({3}))
    assert report_all(coordinator, {1: {3}, 2: {3}}) == Decision(frozenset({3}), is_final=True)


def test_an_owner_that_never_reports_is_dropped_at_the_deadline() -> None:
    coordinator = view_of(LEADER)
    report_all(coordinator, {}, silent={3})

    coordinator.review(is_overdue=True)

    assert coordinator.decision == Decision(frozenset({3}))


def test_attempts_alternate_between_two_peers_in_dispute() -> None:
    dropped = {report_all(view_of(LEADER, attempt), {1: {3}}).missing for attempt in (1, 2)}

    assert dropped == {frozenset({1}), frozenset({3})}


def test_a_peer_that_blames_several_others_is_dropped_itself() -> None:
    for attempt in (1, 2):
        assert report_all(view_of(LEADER, attempt), {3: {1, 5}}).missing == {3}


def test_a_peer_that_blames_others_one_by_one_gets_only_one_dropped() -> None:
    coordinator = view_of(LEADER)

    assert report_all(coordinator, {3: {1}}).missing == {1}
    assert report_all(coordinator, {3: {1, 2}}).missing == {1, 3}


def test_the_next_coordinator_counts_only_once_the_first_is_lost() -> None:
    first, second, _third = view_of(LEADER).coordinators
    follower = view_of(min(GROUP.difference(view_of(LEADER).coordinators)))
    takeover = Decision(frozenset({first}))

    follower.note_decision(second, takeover)
    follower.review()
    assert follower.decision == Decision()

    follower.note_lost({first})
    follower.review()
    assert follower.decision == takeover


def test_a_final_list_never_changes() -> None:
    follower = view_of(4)
    final = Decision(frozenset({1}), is_final=True)

    for decision in (final, Decision(frozenset({1, 2}), is_final=True)):
        follower.note_decision(LEADER, decision)
        follower.review()

    assert follower.decision == final
