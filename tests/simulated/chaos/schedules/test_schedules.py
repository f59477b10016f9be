"""Plays a few schedules of each kind, and shows that they notice a broken protocol. `make lab NAME=schedules` has more.

`play` raises unless the swarm keeps all invariants and recovers.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

import pytest

from swarm.net import wire
from swarm.round.votes import acceptor
from tests.charters import FOUR_MEMBERS, founded_charter, shrink_charter
from tests.governing import change_charter
from tests.long import LAB, LONG
from tests.simulated.chaos.arbitrary import moods
from tests.simulated.chaos.schedules import faults, governance
from tests.simulated.chaos.schedules.families import draw_plan
from tests.simulated.chaos.schedules.old_disks import RELEASES, has_history
from tests.simulated.chaos.schedules.plan import Family, Faults, Machine, Options, Plan
from tests.simulated.chaos.schedules.play import play, play_plan
from tests.simulated.chaos.schedules.recovery import MORE_ROUNDS
from tests.simulated.chaos.schedules.swarm import Swarm
from tests.simulated.chaos.secure_phases import Phase

TODAYS_FAMILIES = [family for family in Family if not family.is_legacy]
MIXED_SEEDS = (
    54, 69, 75, 89, 100, 115, 116, 121, 135, 157, 168, 170,
    207, 324, 337, 424, 453, 591, 653, 761, 778, 779, 879,
)  # fmt: skip
"""These were chosen for reaching many rare branches of the protocol in little time."""


def consortium_plan(family: Family, countries: Sequence[str] = FOUR_MEMBERS, seed: int = 0) -> Plan:
    """Return the plan of a consortium without faults."""
    charter = shrink_charter(founded_charter(family, round_s=2.0, countries=countries), chunks=3)
    charter = change_charter(charter, run={"name": f"seed-{seed}"}, deadlines={"floor_s": 1.0, "ceiling_s": 3.0})
    machines = {number: Machine(number, country) for number, country in enumerate(countries)}
    return Plan(seed, family, faults=(), late_threads=False, charter=charter, machines=machines)


def with_faulty_member(plan: Plan) -> Plan:
    machines = {**plan.machines, 0: replace(plan.machines[0], is_faulty=True)}
    return replace(plan, faults=(Faults.MEMBER,), machines=machines)


@pytest.mark.parametrize("family", TODAYS_FAMILIES)
def test_each_family_recovers_from_crashes_and_network_faults(family: Family) -> None:
    outcome = play(0, Options(family, (Faults.CRASHES, Faults.NETWORK)))

    assert outcome.counts["faults"]
    assert outcome.rounds >= MORE_ROUNDS


@LONG
@pytest.mark.parametrize("seed", MIXED_SEEDS)
def test_a_swarm_recovers_from_whatever_its_seed_draws(seed: int) -> None:
    outcome = play(seed, Options())

    assert outcome.rounds >= MORE_ROUNDS


def test_the_mixed_seeds_include_every_group_of_faults_and_a_liar_in_each_family() -> None:
    plans = [draw_plan(seed, Options()) for seed in MIXED_SEEDS]

    assert {group for plan in plans for group in plan.faults} == set(Faults)
    assert {plan.family for plan in plans if Faults.MEMBER in plan.faults} == set(TODAYS_FAMILIES)
    features = {feature for plan in plans for feature in plan.features}
    assert features >= {"late threads", "contiguous fragments", "available quorum", "secure sums without groups"}


@LONG
def test_four_schedules_in_five_use_todays_rules() -> None:
    families = Counter(draw_plan(seed, Options()).family for seed in range(200))

    assert families.keys() == set(Family)
    assert sum(families[family] for family in TODAYS_FAMILIES) >= 0.8 * families.total()


@LONG
@pytest.mark.skipif(not has_history(), reason="the sources of earlier releases come from git")
@pytest.mark.parametrize("release", RELEASES)
def test_run_that_an_earlier_release_left_mid_vote_resumes(release: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.simulated.chaos.schedules.old_disks.RELEASES", [release])

    outcome = play(RELEASES.index(release), Options(Family.UPGRADED, (Faults.CRASHES,)))

    assert outcome.counts["faults"][f"upgrade from {release}"] == 1
    assert outcome.rounds >= MORE_ROUNDS


@LONG
def test_a_run_survives_a_dropout_in_each_phase_in_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    async def drop_out_in_each_phase(swarm: Swarm) -> None:
        for phase in Phase:
            while not swarm.counts["dropouts"][phase]:  # An ambush gives up while the run recovers from the last one.
                await faults.drop_out_in(swarm, phase)

    monkeypatch.setattr(faults, "draw_faults", lambda swarm: [drop_out_in_each_phase])
    monkeypatch.setattr(faults, "MAX_AWAY_S", 1.0)
    monkeypatch.setattr("tests.simulated.chaos.schedules.play.STORMS_S", [200.0])
    plan = consortium_plan(Family.SECURE, ["DE"] * 7)
    two_groups = change_charter(plan.charter, aggregation={"group_size": 4})

    outcome = play_plan(replace(plan, charter=two_groups))

    assert outcome.counts["dropouts"].keys() >= set(Phase)


@LONG
def test_connected_member_that_sends_no_chunks_does_not_stop_two_regions(monkeypatch: pytest.MonkeyPatch) -> None:
    def drop_chunks(_mood: moods.Mood, subject: tuple[str, ...], _peer: str | None) -> moods.Rule | None:
        is_own_chunk = "sent" in subject and not {"Part", "ChunkResult"}.isdisjoint(subject)
        return moods.Rule(moods.Action.DROP, chance=1.0, victims=frozenset(), seed=None) if is_own_chunk else None

    monkeypatch.setattr(moods, "_CHANCE_OF_COMMON_LIES", dict.fromkeys(moods.Lie, 0.0))
    monkeypatch.setattr(moods.Mood, "rule_for", drop_chunks)
    plan = with_faulty_member(consortium_plan(Family.PLAIN, ["DE", "JP"] * 3))

    outcome = play_plan(replace(plan, charter=shrink_charter(plan.charter, chunks=8)))

    assert outcome.counts["faulty_peers"]
    assert outcome.rounds >= MORE_ROUNDS


@LONG
def test_amendment_outlasts_the_expulsion_of_its_signer(monkeypatch: pytest.MonkeyPatch) -> None:
    async def amend_and_expel(swarm: Swarm, _signers: list[int]) -> None:
        swarm.through = 0
        await governance.amend(swarm, [0, 1, 3])
        await swarm.expel(3, [0, 1, 2])

    monkeypatch.setattr(governance, "draw_actions", lambda swarm: [amend_and_expel])

    outcome = play_plan(replace(consortium_plan(Family.PLAIN), faults=(Faults.GOVERNANCE,)))

    assert outcome.counts["commands"] == {"amend and expel": 1}


# --- a weakened protocol ----------------------------------------------------------------------------------------------


@pytest.fixture
def attacks_on_locks(monkeypatch: pytest.MonkeyPatch) -> list[Plan]:
    """Plans with four members, interrupted votes, and a faulty leader that only ignores locks.

    Few other schedules fork a weakened protocol, and any change to its timing changes which ones.
    """
    monkeypatch.setattr(faults, "draw_faults", lambda swarm: [faults.interrupt_votes])
    monkeypatch.setattr(moods, "_CHANCE_OF_COMMON_LIES", dict.fromkeys(moods.Lie, 0.0) | {moods.Lie.IGNORE_LOCKS: 1.0})
    monkeypatch.setattr(moods.Mood, "rule_for", lambda *_: None)
    return [with_faulty_member(consortium_plan(Family.PLAIN, seed=seed)) for seed in range(10)]


@LONG
def test_some_schedule_forks_a_protocol_without_locks(
    attacks_on_locks: list[Plan], monkeypatch: pytest.MonkeyPatch
) -> None:
    real_endorse = acceptor.endorse

    def endorse_any_value(
        state: acceptor.AcceptorState, round_number: int, ballot: wire.Ballot, value: bytes, _: wire.Ballot | None
    ) -> acceptor.AcceptorState | None:
        return real_endorse(state, round_number, ballot, value, justified_in=ballot)

    monkeypatch.setattr(acceptor, "endorse", endorse_any_value)

    with pytest.raises(AssertionError, match="fork: two"):
        for plan in attacks_on_locks:
            play_plan(plan)


@LAB
def test_some_schedule_forks_plain_paxos(attacks_on_locks: list[Plan]) -> None:
    with pytest.raises(AssertionError, match="fork: two"):
        for plan in attacks_on_locks:
            play_plan(replace(plan, charter=change_charter(plan.charter, quorum={"faults": 0})))


@LONG
def test_locks_withstand_the_same_attack(attacks_on_locks: list[Plan]) -> None:
    assert any(play_plan(plan).counts["faulty_peers"]["locks ignored"] for plan in attacks_on_locks)
