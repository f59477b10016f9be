"""Tests the logic of the soak lab, which lets real peers join and die at random for a long time.

The lab draws its next action from the state of the swarm, watches the peers' event logs for diverging states, and looks
for leaks. It never kills its "elders", the first two peers, because only a long-lived process can show a leak. The
bootstrap node is a witness that always votes. Each member has one vote, which its voting peers share.
"""

import random
from pathlib import Path

import pytest

from swarm import events
from tests.lab.soak.goodput import goodput, longest_gap_s
from tests.lab.soak.growth import Bound, excess_over, trend
from tests.lab.soak.schedule import Join, Kill, SwarmState, decide, pick_majority, pick_replaceable_peer
from tests.lab.soak.watch import DivergedError, Watch

PEERS = [f"p{number}" for number in range(8)]
"""A swarm with all of these alive is full."""
ELDERS = frozenset(PEERS[:2])
ONE_MEMBER_PER_PEER = {name: f"the member of {name}" for name in PEERS}
TWO_PEERS_PER_MEMBER = {name: f"member {number // 2}" for number, name in enumerate(PEERS)}


# --- choosing the next action -----------------------------------------------------------------------------------------


def swarm_with(*, alive: list[str], voting: list[str], members: dict[str, str] = ONE_MEMBER_PER_PEER) -> SwarmState:
    return SwarmState(
        alive=set(alive),
        dead=set(PEERS) - set(alive),
        elders=ELDERS,
        voting_peers=set(voting),
        ready=set(alive),
        members=members,
        max_peers=len(PEERS),
    )


def draw_many_actions(swarm: SwarmState) -> list[Join | Kill | None]:
    rng = random.Random(1)
    return [decide(rng, swarm) for _ in range(500)]


def names_in(actions: list[Join | Kill | None], kind: type[Join | Kill]) -> set[str | None]:
    """Return the peers that the actions of one kind name. None stands for a new peer."""
    return {action.name for action in actions if isinstance(action, kind)}


def test_joins_and_kills_are_six_to_four_and_elders_are_never_killed() -> None:
    actions = draw_many_actions(swarm_with(alive=PEERS[:7], voting=PEERS[:7]))

    joins = [action for action in actions if isinstance(action, Join)]
    assert 0.5 < len(joins) / len(actions) < 0.7
    assert names_in(actions, Join) == {None, "p7"}, "a new peer joins, or the dead one returns"
    assert names_in(actions, Kill) == set(PEERS[:7]) - ELDERS


def test_a_full_swarm_is_joined_by_nobody() -> None:
    actions = draw_many_actions(swarm_with(alive=PEERS, voting=PEERS))

    assert all(isinstance(action, Kill) for action in actions)


def test_a_swarm_with_a_bare_quorum_only_gets_its_dead_voters_back() -> None:
    # Seven voting peers and the witness need five votes, which the four living peers and the witness just have.
    swarm = swarm_with(alive=PEERS[:4], voting=PEERS[:7])
    assert swarm.is_thin

    actions = draw_many_actions(swarm)

    assert all(isinstance(action, Join) for action in actions)
    assert names_in(actions, Join) == {"p4", "p5", "p6"}


def test_a_swarm_with_a_bare_quorum_can_lose_a_peer_that_does_not_vote() -> None:
    actions = draw_many_actions(swarm_with(alive=[*PEERS[:4], "p7"], voting=PEERS[:7]))

    assert names_in(actions, Kill) == {"p7"}


def test_majority_kill_picks_enough_peers_to_lose_the_quorum() -> None:
    victims = pick_majority(random.Random(1), swarm_with(alive=PEERS, voting=PEERS[:7]))

    assert victims is not None
    assert len(victims) == 4, "of eight votes, the four that remain are one too few"
    assert not ELDERS & set(victims)


def test_majority_kill_is_impossible_if_the_elders_and_the_witness_are_a_quorum() -> None:
    assert pick_majority(random.Random(1), swarm_with(alive=PEERS[:3], voting=PEERS[:3])) is None


def test_peer_of_a_crowded_member_is_picked_if_the_elders_are_a_majority() -> None:
    """The member with the most peers loses one. If there is a tie, the last peer by name is picked."""
    members = {name: "first" if name in PEERS[:3] else "second" for name in PEERS}
    three_peers_each = swarm_with(alive=PEERS[:6], voting=PEERS[:6], members=members)
    only_elders = swarm_with(alive=PEERS[:2], voting=PEERS[:2], members=members)

    assert pick_majority(random.Random(1), three_peers_each) is None
    assert pick_replaceable_peer(three_peers_each) == "p5"
    assert pick_replaceable_peer(only_elders) is None


def test_majority_kill_counts_votes_by_member_and_not_by_peer() -> None:
    victims = pick_majority(random.Random(1), swarm_with(alive=PEERS, voting=PEERS, members=TWO_PEERS_PER_MEMBER))

    # Four members and the witness have five votes, and each peer has half a vote.
    assert victims is not None
    assert len(victims) == 5
    surviving_votes = 0.5 * len(set(PEERS) - set(victims)) + 1
    assert surviving_votes <= 5 / 2


def test_whether_a_voter_can_be_spared_is_counted_by_member_and_not_by_peer() -> None:
    # Two whole members and the witness have three of five votes, so nobody can be spared until one more peer is alive.
    assert swarm_with(alive=PEERS[:4], voting=PEERS, members=TWO_PEERS_PER_MEMBER).is_thin
    assert not swarm_with(alive=PEERS[:5], voting=PEERS, members=TWO_PEERS_PER_MEMBER).is_thin


# --- watching the event logs ------------------------------------------------------------------------------------------
# The peers are named "a", "b" and "c", and have the peer ids "A", "B" and "C".


def commit(round_number: int, *, at_s: float, digest: str, contributors: tuple[str, ...]) -> events.Stamped:
    event = events.RoundCommitted(
        round=round_number,
        attempt=1,
        peers=contributors,
        contributors=contributors,
        voters=3,
        state_digest=digest,
        seconds=1,
    )
    return events.Stamped(at=at_s, event=event)


@pytest.fixture
def watch(tmp_path: Path) -> Watch:
    return Watch(tmp_path)


@pytest.fixture
def watch_after_one_round(watch: Watch) -> Watch:
    """Two peers have reported the same round 1."""
    watch.take("a", commit(1, at_s=10.0, digest="aa", contributors=("A", "B")))
    watch.take("b", commit(1, at_s=10.1, digest="aa", contributors=("A", "B")))
    return watch


@pytest.fixture
def watch_after_three_rounds(watch: Watch) -> Watch:
    """Rounds were committed after 10, 14 and 20 seconds. Only the first has counted an update of b."""
    watch.take("a", commit(1, at_s=10.0, digest="aa", contributors=("A", "B")))
    watch.take("a", commit(2, at_s=14.0, digest="bb", contributors=("A",)))
    watch.take("a", commit(3, at_s=20.0, digest="cc", contributors=("A",)))
    return watch


def test_loading_another_state_for_a_committed_round_is_divergence(watch_after_one_round: Watch) -> None:
    other_state = events.StateReady(round=1, digest="bb", source="disk", bytes_received=0, seconds=0.1)

    with pytest.raises(DivergedError, match="round 1"):
        watch_after_one_round.take("c", events.Stamped(at=11.0, event=other_state))


def test_other_contributors_for_a_committed_round_are_divergence(watch_after_one_round: Watch) -> None:
    with pytest.raises(DivergedError, match="contributed"):
        watch_after_one_round.take("c", commit(1, at_s=10.2, digest="aa", contributors=("A",)))


def test_only_counted_work_is_goodput(watch_after_three_rounds: Watch) -> None:
    for round_number in (1, 2):
        update = events.UpdateReady(round=round_number, tokens=100, loss=1.0, steps=1)
        for name in ("a", "b"):
            watch_after_three_rounds.take(name, events.Stamped(at=0.0, event=update))

    result = goodput(watch_after_three_rounds, {"A": "a", "B": "b"}, from_unix_s=8.0, to_unix_s=18.0)

    # These ten seconds have the first two rounds, which have counted three of the four updates.
    assert result.rounds == 2
    assert result.contributions == 3
    assert result.tokens == 300
    assert result.tokens_per_s == 30.0


def test_longest_gap_between_rounds_leaves_out_stalls_of_the_machine(watch_after_three_rounds: Watch) -> None:
    commits = watch_after_three_rounds.commits
    stalls = [(11.0, 13.0), (17.0, 30.0)]

    # The gaps are from 8 to 10, from 10 to 14, and from 14 to 18. The stalls shorten them to 2, 2 and 3 seconds.
    assert longest_gap_s(commits, stalls=[], from_unix_s=8.0, to_unix_s=18.0) == 4.0
    assert longest_gap_s(commits, stalls=stalls, from_unix_s=8.0, to_unix_s=18.0) == 3.0


def test_partial_line_is_skipped_until_it_is_complete(watch: Watch, tmp_path: Path) -> None:
    line = events.encode_line(1.0, commit(1, at_s=1.0, digest="aa", contributors=("A",)).event)
    log = tmp_path / "a" / "events.jsonl"
    log.parent.mkdir()

    log.write_bytes(line[:20])
    watch.look()
    assert watch.front == 0, "no round is known yet"

    log.write_bytes(line)
    watch.look()
    assert watch.front == 1


# --- finding leaks in samples of (seconds, value) ---------------------------------------------------------------------

GROWTH_BOUND = Bound(noise_floor=8.0, share=0.1)


def noisy_samples_around_100() -> list[tuple[float, float]]:
    rng = random.Random(2)
    return [(float(second), 100 + rng.gauss(0, 2)) for second in range(0, 600, 5)]


def test_each_sample_is_compared_with_the_allowance_of_its_time() -> None:
    allowances = [(10.0, 4.0), (20.0, 12.0), (30.0, 6.0)]  # each holds until the next, and before the first it is 0
    samples = [(5.0, 1.0), (12.0, 4.0), (19.0, 9.0), (25.0, 12.0), (31.0, 30.0)]

    excess = excess_over(samples, allowances)

    assert excess == [(5.0, 1 - 0), (12.0, 4 - 4), (19.0, 9 - 4), (25.0, 12 - 12), (31.0, 30 - 6)]


def test_noise_is_no_leak() -> None:
    assert not GROWTH_BOUND.is_broken(trend(noisy_samples_around_100()))


def test_bursts_are_no_leak() -> None:
    samples = [(second, value + 50 if second % 50 == 0 else value) for second, value in noisy_samples_around_100()]

    assert not GROWTH_BOUND.is_broken(trend(samples))


def test_steady_growth_is_a_leak() -> None:
    growth_per_minute = 3.0
    samples = [(second, value + growth_per_minute * second / 60) for second, value in noisy_samples_around_100()]

    assert GROWTH_BOUND.is_broken(trend(samples))
    assert trend(samples).per_minute == pytest.approx(growth_per_minute, abs=0.5)
    assert trend(samples[:5]) is None, "five samples are too few to tell"
