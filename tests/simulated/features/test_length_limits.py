"""Tests that the limits on the length (size) of means never hinder an honest run, but do contain broken peers.

A chunk's owner scales its mean down to a limit that follows from earlier rounds, and other peers refuse a mean that is
far above it. Such an owner is barred from owning chunks. Peer 0 is the run's server.
"""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from benchmarks.shared_work import memoised
from peers.founding.pacing import OVERLAPPED_OUTER
from peers.founding.presets import FROM_SCRATCH_OUTER
from swarm import events
from swarm.chain.committee import barred_owners
from swarm.chain.lengths import MAX_REACHES
from swarm.chain.roster import Roster
from swarm.charter.manifest import Charter
from swarm.charter.needs import with_needs
from swarm.identity.peer_id import PeerId
from swarm.node.training.interface import Update
from swarm.storage.head import Head
from swarm.vector.grid import Vector
from tests.charters import consortium_charter
from tests.faulty_owner import faulty_owners
from tests.governing import change_charter
from tests.long import LAB, LONG
from tests.simulated import update_lengths
from tests.simulated.chaos.owner_reports import count_owned_chunks, has_warned, refused_owners, result_lengths
from tests.simulated.features.helpers import (
    SHORT_ROUND_S,
    events_of_all_peers,
)
from tests.simulated.swarm_helpers import counted_peers, finish_and_check, round_context
from tests.simulated.update_lengths import (
    FRAGMENTS,
    INNER_LR,
    EventfulRun,
    Fleet,
    ModelFreeLearner,
    Phase,
)
from tests.simulation import REGIONS, FakeTrainer, Simulation

ELEMENTS = 4096
CHUNK_ELEMENTS = 256
STEPS = 8
"""The inner steps of each trainer in a round."""
HONEST = range(10, 15)
BROKEN = range(20, 26)
FAULTS: dict[str, Callable[[Vector], Vector]] = {
    "zeros": lambda change_N: 0 * change_N,
    "noise": lambda change_N: np.random.default_rng(abs(change_N.view(np.int32)[:4])).permutation(change_N),
    "huge": lambda change_N: -100 * change_N,
    "means": lambda change_N: change_N,
}
"""What each fault does to a trainer's change of the weights. With "means", the peer is faulty only as an owner."""


def assert_never_hindered(phases: Sequence[Phase]) -> None:
    """Assert that no attempt has failed, and that no mean was refused or scaled down."""
    for phase in phases:
        assert not phase.failed_attempts, phase
        assert not phase.refused, phase
        assert not phase.scaled, phase


@pytest.fixture(
    scope="module", params=[pytest.param(FROM_SCRATCH_OUTER, marks=LONG), pytest.param(OVERLAPPED_OUTER, marks=LAB)]
)
def phases(request: pytest.FixtureRequest) -> list[Phase]:
    """The phases of an honest run, between which trainers, learning rates and round lengths change abruptly."""
    fleet = Fleet(
        ModelFreeLearner(ELEMENTS), 2 * CHUNK_ELEMENTS, warmup_steps=500, outer=request.param, round_s=SHORT_ROUND_S
    )
    with memoised():
        return run_virtual(EventfulRun(fleet, crowd=6).play())


def test_an_honest_run_stays_within_the_limits(phases: list[Phase]) -> None:
    assert_never_hindered(phases)
    assert max(phase.most_counted for phase in phases) == 6
    # The limits are still tight enough to refuse a typical mean that is multiplied by a thousand.
    assert max(phase.refused_from for phase in phases) < 1000


@LAB
def test_honest_run_with_an_idle_contiguous_fragment_stays_within_the_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    def with_contiguous_fragments(charter: Charter) -> Charter:
        return with_needs(replace(charter, training=replace(charter.training, fragment_layout="contiguous")))

    # `with_needs` is the last step in building the fleet's charter.
    monkeypatch.setattr("tests.simulated.update_lengths.with_needs", with_contiguous_fragments)
    fleet = Fleet(ModelFreeLearner(ELEMENTS), CHUNK_ELEMENTS, warmup_steps=500, outer=FROM_SCRATCH_OUTER)
    assert fleet.sim.run_info.fragments.layout == "contiguous"

    assert_never_hindered(run_virtual(EventfulRun(fleet, crowd=6).play()))


def test_means_at_a_limit_that_comes_from_a_partial_pass_cause_no_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarm.round.checking.checks._AT_LIMIT", 0.0)  # Every mean counts as being at its limit.

    async def main() -> None:
        fleet = Fleet(ModelFreeLearner(ELEMENTS), CHUNK_ELEMENTS, warmup_steps=0, servers=1, round_s=SHORT_ROUND_S)
        with fleet.training():
            await fleet.start_servers()
            await fleet.set_trainers({HONEST[0]: STEPS})
            await fleet.rounds(2 * FRAGMENTS)

            rounds = range(1, 2 * FRAGMENTS + 1)
            warned = [number for number in rounds if has_warned(fleet.sim, 0, f"round {number}: ")]
            assert warned == [*range(1, FRAGMENTS + 1), 2 * FRAGMENTS]

    run_virtual(main())


def test_only_consecutive_rounds_of_useless_updates_cause_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    useless_rounds: set[int] = set()

    def useful_contributors(roster: Roster, _: object) -> set[PeerId]:
        return set() if roster.round in useless_rounds else set(roster.peers)

    monkeypatch.setattr("swarm.round.checking.checks.useful_contributors", useful_contributors)

    async def main() -> None:
        fleet = Fleet(ModelFreeLearner(ELEMENTS), 2 * CHUNK_ELEMENTS, warmup_steps=0, servers=1, round_s=SHORT_ROUND_S)
        sim = fleet.sim
        with fleet.training():
            await fleet.start_servers()
            await fleet.set_trainers(dict.fromkeys(HONEST[:3], STEPS))

            useless_rounds.update([sim.committed(0) + 2, sim.committed(0) + 4])
            await fleet.rounds(5)
            assert not has_warned(sim, 0, "left out as broken")

            useless_rounds.update([sim.committed(0) + 2, sim.committed(0) + 3])
            await fleet.rounds(5)
            assert has_warned(sim, 0, "left out as broken")
            await finish_and_check(sim)

    run_virtual(main())


class PartlyBrokenLearner(ModelFreeLearner):
    """Moves the weights towards a goal, except on the peers that have one of the `FAULTS`."""

    def __init__(self, fault_by_peer: dict[int, str]) -> None:
        super().__init__(ELEMENTS)
        self._fault_by_peer = fault_by_peer

    def train(self, number: int, weights_N: Vector, rates: Sequence[float]) -> None:
        trained_N = weights_N.copy()
        super().train(number, trained_N, rates)
        change_N = trained_N - weights_N
        if number in self._fault_by_peer:
            change_N = FAULTS[self._fault_by_peer[number]](change_N)
        weights_N += change_N


async def measure_progress(fleet: Fleet, goal_N: Vector) -> float:
    """Run rounds over all fragments, and return how much closer they bring the Shared Base to the goal."""

    def distance() -> float:
        return float(np.mean(np.abs(round_context(fleet.sim, 0).head.base_N[:] - goal_N)))

    distance_before = distance()
    await fleet.rounds(FRAGMENTS + 1)
    return distance_before - distance()


@pytest.mark.parametrize(
    "faults",
    [
        pytest.param(["zeros", "zeros", "huge", "huge", "noise", "means"], marks=LONG, id="mixed"),
        *(pytest.param([fault] * len(BROKEN), marks=LAB, id=fault) for fault in FAULTS),
    ],
)
def test_model_still_learns_with_six_broken_and_five_honest_peers(faults: list[str]) -> None:
    fault_by_peer = dict(zip(BROKEN, faults, strict=True))
    # Guards cannot detect a majority of noise that has the honest updates' length. It only slows the run.
    is_all_noise = set(faults) == {"noise"}
    has_detectable_updates = "zeros" in faults or "huge" in faults

    async def main() -> None:
        learner = PartlyBrokenLearner(fault_by_peer)
        fleet = Fleet(learner, CHUNK_ELEMENTS, warmup_steps=0, servers=1, round_s=SHORT_ROUND_S)
        sim = fleet.sim
        with fleet.training(), faulty_owners() as owner_faults:
            await fleet.start_servers()
            await fleet.set_trainers(dict.fromkeys(HONEST, STEPS))
            await fleet.rounds(1)
            usual_progress = await measure_progress(fleet, learner.goal_N)

            await fleet.set_trainers(dict.fromkeys((*HONEST, *BROKEN), STEPS))
            owner_faults.factors = {
                sim.peers[number].id: -1000.0 for number, fault in fault_by_peer.items() if fault == "means"
            }
            await fleet.rounds(1)
            assert await measure_progress(fleet, learner.goal_N) > usual_progress * (0.5 if is_all_noise else 0.9)

            # Owners that have sent a wrong mean are barred. Service counts the rounds in which a peer has helped.
            wrong_owners = owner_faults.struck
            service = round_context(sim, 0).voter_set.service
            last_roster = sim.decided(0, sim.committed(0)).roster
            assert bool(wrong_owners) == ("means" in faults)
            assert barred_owners(service).keys() == wrong_owners
            for number, fault in fault_by_peer.items():
                peer_id = sim.peers[number].id
                assert has_warned(sim, number, "changed no weight") == (fault == "zeros")
                if fault in ("zeros", "huge") or peer_id in wrong_owners:
                    assert dict(service).get(peer_id, 0) <= 0
                    assert peer_id not in last_roster.index or not count_owned_chunks(sim, number)
            for number in (0, *HONEST):
                assert refused_owners(sim, number) == wrong_owners
                assert has_warned(sim, number, "left out as broken") == has_detectable_updates
            await finish_and_check(sim)

    run_virtual(main())


@LONG
def test_broken_majority_is_named_and_costs_few_attempts() -> None:
    rounds = 16

    async def main() -> None:
        learner = PartlyBrokenLearner(dict.fromkeys(BROKEN, "huge"))
        fleet = Fleet(learner, 2 * CHUNK_ELEMENTS, warmup_steps=0, servers=1, round_s=SHORT_ROUND_S)
        sim = fleet.sim
        with fleet.training():
            await fleet.start_servers()
            await fleet.set_trainers(dict.fromkeys(HONEST, STEPS))
            await fleet.rounds(2)

            await fleet.set_trainers(dict.fromkeys((*HONEST, *BROKEN), STEPS))
            await fleet.rounds(rounds)

            assert 0 < len(sim.peers[0].events_of(events.RoundAborted)) < rounds / 2
            assert has_warned(sim, 0, "6 of 11 peers were empty, late or left out as broken")
            await finish_and_check(sim)

    with memoised():
        run_virtual(main())


def test_an_owner_that_grows_its_results_slowly_meets_the_charters_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    real_charter_for = update_lengths.charter_for

    def without_verification(*arguments: Any) -> Charter:
        """Verification would stop this owner much earlier."""
        return change_charter(real_charter_for(*arguments), reduce={"verified": False})

    monkeypatch.setattr(update_lengths, "charter_for", without_verification)
    trainer = HONEST[0]

    async def main() -> None:
        fleet = Fleet(ModelFreeLearner(ELEMENTS), 2 * CHUNK_ELEMENTS, warmup_steps=0, servers=1, round_s=SHORT_ROUND_S)
        sim = fleet.sim
        with fleet.training(), faulty_owners() as owner_faults:
            await fleet.start_servers()
            await fleet.set_trainers({trainer: STEPS})
            server = sim.peers[0]

            longest_result = 0.0
            while not refused_owners(sim, trainer):
                owner_faults.factors[server.id] = 1.3 ** sim.committed(0)
                await fleet.rounds(1)
                longest_result = max(longest_result, *result_lengths(sim, 0, sim.committed(0)))

            # The reach is how far honest steps can move a weight between two rounds of its fragment.
            reach = INNER_LR * STEPS * FRAGMENTS
            assert reach < longest_result <= 2 * MAX_REACHES * reach
            assert [event.peer for event in server.events_of(events.OwnerRefused)] == [server.id]
            await finish_and_check(sim)

    run_virtual(main())


def test_a_groups_mean_that_int4_rounds_up_is_not_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each value but a block's largest is 0.6 steps and becomes one step, so the mean grows by a quarter."""
    make_random_update = FakeTrainer.make_update

    def make_update(trainer: FakeTrainer, head: Head) -> Update:
        update = make_random_update(trainer, head)
        update.update_N[:] = 0.0006
        update.update_N[::64] = 0.007
        return update

    monkeypatch.setattr(FakeTrainer, "make_update", make_update)

    async def main() -> None:
        charter = consortium_charter(genesis=2, codec="int4", regions=REGIONS, min_contributors=1)
        sim = Simulation(with_needs(replace(charter, reduce=replace(charter.reduce, levels=2))))
        await sim.start(0, jurisdiction="DE")
        await sim.start(1, jurisdiction="JP")

        await sim.until_round(2)
        await finish_and_check(sim)

        assert events_of_all_peers(sim, events.FrameRefused) == []
        assert counted_peers(sim, 0, round_number=1) == {0, 1}

    run_virtual(main())
