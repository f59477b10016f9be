"""Tests that the limits on the length of means never hinder an honest run, but do contain broken peers."""

from collections.abc import Callable, Sequence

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
from swarm.charter.manifest import Charter, Mean, Outer
from swarm.charter.needs import with_needs
from swarm.node.training.interface import Update
from swarm.storage.head import Head
from swarm.vector.grid import Vector
from tests.faulty_owner import faulty_owners
from tests.long import LAB, LONG
from tests.simulated.chaos.owner_reports import count_owned_chunks, has_warned, refused_owners, result_lengths
from tests.simulated.swarm_helpers import counted_peers, finish_and_check, round_context
from tests.simulated.update_lengths import FRAGMENTS, INNER_LR, EventfulRun, Fleet, ModelFreeLearner
from tests.simulation import FakeTrainer, Simulation, make_charter

ELEMENTS = 4096
CHUNK_ELEMENTS = 256
STEPS = 8
HONEST = range(10, 15)
BROKEN = range(20, 26)
BENDS: dict[str, Callable[[Vector], Vector]] = {
    "zeros": lambda moved_N: 0 * moved_N,
    "noise": lambda moved_N: np.random.default_rng(abs(moved_N.view(np.int32)[:4])).permutation(moved_N),
    "huge": lambda moved_N: -100 * moved_N,
    "means": lambda moved_N: moved_N,
}


@pytest.mark.parametrize(
    "outer", [pytest.param(FROM_SCRATCH_OUTER, marks=LONG), pytest.param(OVERLAPPED_OUTER, marks=LAB)]
)
def test_an_honest_run_loses_no_attempt_and_no_mean_is_scaled(outer: Outer) -> None:
    async def main() -> None:
        phases = await EventfulRun(
            Fleet(ModelFreeLearner(ELEMENTS), CHUNK_ELEMENTS, warmup_steps=500, outer=outer), crowd=6
        ).play()
        assert not [phase for phase in phases if phase.failed_attempts or phase.refused or phase.scaled]
        assert max(phase.most_counted for phase in phases) == 6
        assert max(phase.refused_from for phase in phases) < 1000

    with memoised():
        run_virtual(main())


@LAB
def test_honest_run_with_an_idle_contiguous_fragment_stays_within_the_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    def contiguous(charter: Charter) -> Charter:
        return with_needs(replace(charter, training=replace(charter.training, fragment_layout="contiguous")))

    async def main() -> None:
        fleet = Fleet(ModelFreeLearner(ELEMENTS), CHUNK_ELEMENTS, warmup_steps=500, outer=FROM_SCRATCH_OUTER)
        assert fleet.sim.run_info.fragments.layout == "contiguous"
        phases = await EventfulRun(fleet, crowd=6).play()
        assert not [phase for phase in phases if phase.failed_attempts or phase.refused or phase.scaled]

    monkeypatch.setattr("tests.simulated.update_lengths.with_needs", contiguous)
    with memoised():
        run_virtual(main())


class Bent(ModelFreeLearner):
    """Some peers' steps come out wrong."""

    def __init__(self, faults: dict[int, str]) -> None:
        super().__init__(ELEMENTS)
        self._faults = faults

    def train(self, number: int, weights_N: Vector, rates: Sequence[float]) -> None:
        after_N = weights_N.copy()
        super().train(number, after_N, rates)
        weights_N += BENDS[self._faults.get(number, "means")](after_N - weights_N)

    def distance(self, fleet: Fleet) -> float:
        return float(np.mean(np.abs(round_context(fleet.sim, 0).head.base_N[:] - self.goal_N)))


def test_one_round_of_useless_updates_does_not_mark_peers_as_broken(monkeypatch: pytest.MonkeyPatch) -> None:
    useless: set[int] = set()

    async def main() -> None:
        fleet = Fleet(ModelFreeLearner(ELEMENTS), CHUNK_ELEMENTS, warmup_steps=0, servers=1)
        with fleet.training():
            await fleet.start_servers()
            await fleet.set_trainers(dict.fromkeys(HONEST[:3], STEPS))
            for later, is_named in (((2, 4), False), ((2, 3), True)):
                useless.update(fleet.sim.committed(0) + each for each in later)
                await fleet.rounds(5)
                assert has_warned(fleet.sim, 0, "left out as broken") == is_named
            await finish_and_check(fleet.sim)

    monkeypatch.setattr(
        "swarm.round.checks.useful_contributors", lambda roster, _: {*roster.peers * (roster.round not in useless)}
    )
    with memoised():
        run_virtual(main())


@pytest.mark.parametrize(
    "kinds",
    [
        pytest.param("zeros zeros huge huge noise means", marks=LONG),
        *(pytest.param(kind, marks=LAB) for kind in BENDS),
    ],
)
def test_model_still_learns_with_six_broken_and_five_honest_peers(kinds: str) -> None:
    faults = dict(zip(BROKEN, kinds.split() * 6, strict=False))

    async def main() -> None:
        learner = Bent(faults)
        fleet = Fleet(learner, CHUNK_ELEMENTS, warmup_steps=0, servers=1)
        sim = fleet.sim

        async def gain() -> float:
            before = learner.distance(fleet)
            await fleet.rounds(FRAGMENTS + 1)
            return before - learner.distance(fleet)

        with fleet.training(), faulty_owners() as fault:
            await fleet.start_servers()
            await fleet.set_trainers(dict.fromkeys(HONEST, STEPS))
            await fleet.rounds(1)
            usual = await gain()
            await fleet.set_trainers(dict.fromkeys((*HONEST, *BROKEN), STEPS))
            fault.factors = {sim.peers[number].id: -1000.0 for number, kind in faults.items() if kind == "means"}
            await fleet.rounds(1)
            assert await gain() > usual * (0.5 if kinds == "noise" else 0.9)
            service = round_context(sim, 0).voter_set.service
            assert barred_owners(service).keys() == fault.struck
            assert bool(fault.struck) == ("means" in kinds)
            for number, kind in faults.items():
                assert has_warned(sim, number, "changed no weight") == (kind == "zeros")
                if kind in ("zeros", "huge") or sim.peers[number].id in fault.struck:
                    assert dict(service).get(sim.peers[number].id, 0) <= 0
                    assert not count_owned_chunks(sim, number)
            for number in (0, *HONEST):
                assert refused_owners(sim, number) == fault.struck
                # Guards cannot detect a majority of noise with the honest updates' length. It only slows the run.
                assert has_warned(sim, number, "left out as broken") == (kinds not in ("noise", "means"))
            await finish_and_check(sim)

    with memoised():
        run_virtual(main())


def test_an_owner_that_grows_its_results_slowly_meets_the_charters_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    """In a run without inner products, which would stop it much earlier."""
    monkeypatch.setattr("tests.simulated.update_lengths.Mean", lambda **_: Mean(guarded=True))

    async def main() -> None:
        fleet = Fleet(ModelFreeLearner(ELEMENTS), CHUNK_ELEMENTS, warmup_steps=0, servers=1)
        sim = fleet.sim
        with fleet.training(), faulty_owners() as fault:
            await fleet.start_servers()
            await fleet.set_trainers(dict.fromkeys(HONEST[:1], STEPS))
            longest = 0.0
            while not refused_owners(sim, HONEST[0]):
                fault.factors[sim.peers[0].id] = 1.3 ** sim.committed(0)
                await fleet.rounds(1)
                longest = max(longest, *result_lengths(sim, 0, sim.committed(0)))
            reach = INNER_LR * STEPS * FRAGMENTS
            assert reach < longest <= 2 * MAX_REACHES * reach
            assert [event.peer for event in sim.peers[0].events_of(events.OwnerRefused)] == [sim.peers[0].id]
            await finish_and_check(sim)

    with memoised():
        run_virtual(main())


def test_a_groups_mean_that_int4_rounds_up_is_not_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each value but a block's largest is 0.6 steps and becomes one step, so the mean grows by a quarter."""
    made = FakeTrainer.make_update

    def rounded_up(trainer: FakeTrainer, head: Head) -> Update:
        update = made(trainer, head)
        update.update_N[:], update.update_N[::64] = 0.0006, 0.007
        return update

    monkeypatch.setattr(FakeTrainer, "make_update", rounded_up)

    async def main() -> None:
        charter = make_charter(2, codec="int4", aggregation=Mean(guarded=True))
        sim = Simulation(with_needs(replace(charter, reduce=replace(charter.reduce, levels=2))))
        for number, jurisdiction in enumerate(("DE", "JP")):
            await sim.start(number, jurisdiction=jurisdiction)
        await sim.until_round(2)
        await sim.finish()
        assert [refusal for peer in sim.peers.values() for refusal in peer.events_of(events.FrameRefused)] == []
        assert counted_peers(sim, 0, 1) == {0, 1}
        sim.check()

    run_virtual(main())
