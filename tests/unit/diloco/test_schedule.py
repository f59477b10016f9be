"""Properties of the adaptive outer schedule that do not depend on the exact values of its constants."""

from collections.abc import Sequence

import numpy as np
import pytest
import torch
from msgspec.structs import replace

from peers.founding.presets import FROM_SCRATCH_OUTER
from peers.training.learning_rate import share_by_tokens
from swarm.chain.lengths import MAX_REACHES
from swarm.chain.run import Run
from swarm.chain.schedule import next_step, step_without_results
from swarm.charter.manifest import Nesterov, RateDecay, Recipe, Training
from swarm.diloco.algorithm import DiLoCo, Replica
from swarm.diloco.hyperparameters import apply_outer_step_limits
from swarm.vector.outer import OuterStep
from swarm.vector.weights import effective_peers
from tests.simulation import make_charter, with_adaptive_outer_step, with_timed_rounds

CHARTER = with_adaptive_outer_step(
    with_timed_rounds(make_charter(1, elements=1024, chunk_elements=256), is_guarded=True)
)
ENDLESS = Run(CHARTER)
PLAIN = Run(
    replace(
        CHARTER, outer=Nesterov(lr=FROM_SCRATCH_OUTER.lr, momentum=0.0, full_lr_peers=FROM_SCRATCH_OUTER.full_lr_peers)
    )
)
MEAN_N = np.random.default_rng(0).standard_normal(64, np.float32)


def step_of(peers: int, before: OuterStep | None = None, run: Run = ENDLESS) -> OuterStep:
    return next_step(run, before, 1, effective_peers([2] * peers), [100] * peers)


def moved(run: Run, step: OuterStep | None, peers: float, mean_N: np.ndarray = MEAN_N) -> np.ndarray:
    """A step's change of the base, after an earlier one has left momentum."""
    base_N = np.zeros_like(mean_N)
    state_VN = run.outer_optimizer.zero_state(mean_N.size)
    run.outer_optimizer.step(base_N.copy(), state_VN, np.ones_like(mean_N), 1)
    run.outer_optimizer.step(base_N, state_VN, mean_N, 2, peers=peers, scheduled=step)
    return base_N


def test_more_peers_get_more_momentum_and_less_weight_decay() -> None:
    few, many, crowd = map(step_of, (2, 8, 10_000))
    assert 0 < few.momentum < many.momentum <= crowd.momentum == pytest.approx(FROM_SCRATCH_OUTER.momentum)
    assert 1 >= few.weight_decay_share > many.weight_decay_share >= crowd.weight_decay_share > 0
    assert 1 < few.inner_lr_factor < many.inner_lr_factor <= crowd.inner_lr_factor < MAX_REACHES / 2


@pytest.mark.parametrize(("outer_steps", "momentum"), [(120, 1 - 1 / 6.29), (200, 0.9), (480, 0.93)])
def test_a_longer_run_gets_the_same_gain_from_a_longer_memory(outer_steps: int, momentum: float) -> None:
    step = step_of(8, run=Run(replace(CHARTER, lr_decay=RateDecay(tokens=800 * outer_steps))))
    assert step.momentum == pytest.approx(momentum, abs=1e-3)
    assert 1 + step.momentum_weight / (1 - step.momentum) == pytest.approx(1 + 2 * 7**0.5)


def test_a_lone_peer_gets_its_own_update_even_after_a_crowd() -> None:
    step = step_of(1, step_of(50))
    assert np.array_equal(moved(ENDLESS, step, 1), -MEAN_N)
    assert step.weight_decay_share == step.inner_lr_factor == 1


@pytest.mark.parametrize("decay", [RateDecay(tokens=2400), RateDecay(from_round=2)])
@pytest.mark.parametrize("in_chunk", [3, 8])
def test_a_very_short_run_takes_the_step_without_momentum(decay: RateDecay, in_chunk: int) -> None:
    run = Run(replace(CHARTER, lr_decay=decay))
    assert np.array_equal(moved(run, step_of(8, run=run), in_chunk), moved(PLAIN, None, in_chunk))


def test_the_fade_is_the_inner_rates_decay_without_its_warm_up() -> None:
    training = Training(recipe=Recipe(warmup_steps=100))
    decay = RateDecay(tokens=10**6)
    run = Run(replace(CHARTER, training=training, lr_decay=decay))
    late = step_of(8, OuterStep(tokens=899_200), run)
    assert step_of(8, run=run).fade == 1
    assert late.fade == share_by_tokens(training, decay, 1, late.tokens) == pytest.approx(0.5)
    assert moved(run, late, 8, 0 * MEAN_N) == pytest.approx(-late.lr * 0.5 * late.momentum_weight * late.momentum)


def test_momentum_does_not_move_the_base_without_contributors_or_tokens() -> None:
    busy = step_of(8)
    idle = next_step(ENDLESS, busy, 2, 8, [])
    assert moved(ENDLESS, busy, 8, 0 * MEAN_N).all()
    assert not moved(ENDLESS, busy, effective_peers([]), 0 * MEAN_N).any()
    assert not moved(ENDLESS, idle, 8, 0 * MEAN_N).any()
    assert idle.weight_decay_share == busy.weight_decay_share
    assert step_of(8, idle) == step_of(8, busy)


def test_a_rejection_drops_the_momentum_of_every_fragment_once() -> None:
    run = Run(replace(CHARTER, training=Training(fragments=4)))
    step = step_without_results(step_of(8), is_rejected=True)
    assert [(step := step_of(8, step, run)).momentum > 0 for _ in range(5)] == [False] * 4 + [True]


def test_loss_is_stable_and_guards_exclude_nobody_from_one_peer_to_fifty_and_back() -> None:
    """On a quadratic with noise. Curvatures range from flat to nearly one that a round's steps descend whole."""
    random = np.random.default_rng(0)
    curvature_N = np.geomspace(0.01, 0.7, 1024, dtype=np.float32)
    random.shuffle(curvature_N)
    replicas = [Replica(str(number), torch.zeros(1024)) for number in range(50)]

    def inner_step(_round: int, ending: Sequence[Replica]) -> None:
        for replica in ending:
            replica.load((1 - curvature_N) * replica.weights() + random.standard_normal(1024, np.float32) / 100)

    run = Run(replace(CHARTER, training=Training(inner_steps=1)))
    diloco = DiLoCo(run=run, base_N=np.zeros(1024, np.float32), replicas=replicas, inner_step=inner_step)
    losses = list[float]()
    decays = list[float]()
    for number, peers in enumerate([1] * 60 + [50] * 15 + [1] * 15, 1):
        diloco.round(number, replicas[:peers])
        losses.append(float(curvature_N @ diloco.base_N**2))
        decays.append(diloco.step.weight_decay_share)
        assert not any(one.judge.leaves_out(other.name) for one in replicas[:peers] for other in replicas[:peers])
    assert max(losses[60:]) < 1.1 * max(losses[40:60])
    assert losses[74] < losses[59] / 2
    assert decays[74] < decays[59] == decays[-1] == 1


def test_each_groups_own_weight_decay_is_scaled_and_put_back() -> None:
    groups: list[dict[str, float]] = [{"weight_decay": 0.2}, {"weight_decay": 0.0}, {}]
    for share in (1.0, 0.5, 0.5, 0.25, 1.0):
        apply_outer_step_limits(groups, None if share == 1 else OuterStep(weight_decay_share=share))
        assert [group.get("weight_decay") for group in groups] == [0.2 * share, 0.0, None]


def growth(step: OuterStep, steps: int, delay: int, momentum: float, *, is_nesterov: bool) -> float:
    """The largest factor by which an error grows from sync to sync, on quadratics from flat to steep."""
    rates = np.geomspace(1e-3, 0.5, 40)[:, None]
    base, outer, mean, weights, inner = (np.tile(unit, (40, 1)) for unit in np.eye(5))
    start = weights
    for made in range(1, steps + 1):
        inner = momentum * inner + (1 - momentum) * weights
        weights = weights - rates * (momentum * inner + (1 - momentum) * weights if is_nesterov else inner)
        if made == delay:
            outer = step.momentum * outer + mean
            base = base - step.lr * (mean + step.momentum_weight * outer)
            weights = base + weights - start
            start = base
    return abs(np.linalg.eigvals(np.stack([base, outer, start - weights, weights, inner], 1))).max()


@pytest.mark.parametrize("fragments", [1, 2, 4])
@pytest.mark.parametrize("peers", [2, 8, 50])
def test_inner_and_outer_momentum_are_stable_together(fragments: int, peers: int) -> None:
    """Results come a whole round late. AdamW's usual 0.9 would diverge with few steps."""
    run = Run(replace(CHARTER, training=Training(fragments=fragments, waits=False, batch_size=1, sequence_length=1)))
    for round_steps in (1, 2, 3, 4, 8, 30):
        step = next_step(run, None, 1, peers, [round_steps] * peers)
        steps = round_steps * fragments
        adamw = {"betas": (0.9, 0.95)}
        muon = {"momentum": 0.8}
        apply_outer_step_limits([adamw, muon], step)
        assert growth(step, steps, round_steps, adamw["betas"][0], is_nesterov=False) < 1, round_steps
        assert growth(step, steps, round_steps, muon["momentum"], is_nesterov=True) < 1, round_steps
        assert steps > 2 or growth(step, steps, round_steps, 0.9, is_nesterov=False) > 1
        nesterov = replace(step, momentum=1 - 1 / step.level, momentum_weight=1 - 1 / step.level)
        assert steps > 4 or growth(nesterov, steps, round_steps, 0.9, is_nesterov=False) > 1
        apply_outer_step_limits([adamw, muon], step_of(1, step))
        assert (adamw["betas"], muon["momentum"]) == ((0.9, 0.95), 0.8)


def test_one_round_with_a_single_peer_keeps_the_momentum_of_other_fragments() -> None:
    run = Run(replace(CHARTER, training=Training(fragments=4)))
    thin = step_of(1, step_of(50, run=run), run)
    assert thin.momentum == 0
    assert step_of(50, thin, run).momentum > 0.85


def test_neither_a_huge_claim_nor_unreported_tokens_move_the_limit_on_inner_momentum() -> None:
    tokens = 8 * CHARTER.training.batch_size * CHARTER.training.sequence_length
    run = Run(replace(CHARTER, training=replace(CHARTER.training, inner_steps=8, fragments=1)))
    claims = [tokens] * 8, [tokens] * 7 + [32 * tokens], [8] * 8
    assert len({next_step(run, None, 1, 8, each).max_inner_lag for each in claims}) == 1
