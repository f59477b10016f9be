"""The adaptive outer schedule, which chooses each round's `OuterStep` from the number of peers and the run's length.

The *outer step* moves the Shared Base by the peers' mean update, with momentum. Its *gain* is the factor by which the
momentum multiplies an update that stays the same from round to round. More peers have a less noisy mean, and so get a
higher gain. The step also tells trainers how to scale their own, *inner*, learning rate, weight decay and momentum.
"""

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
from swarm.diloco.hyperparameters import apply_outer_step_limits, for_real_delay
from swarm.vector.outer import OuterStep
from swarm.vector.weights import effective_peers
from tests.legacy_charters import legacy_charter, with_adaptive_outer_step, with_timed_rounds

ELEMENTS = 1024
CHARTER = with_adaptive_outer_step(
    with_timed_rounds(legacy_charter(1, elements=ELEMENTS, chunk_elements=256), is_guarded=True)
)
ENDLESS_RUN = Run(CHARTER)
TOKENS_PER_PEER = 100
MEAN_UPDATE_N = np.random.default_rng(0).standard_normal(64, np.float32)
ZERO_UPDATE_N = np.zeros_like(MEAN_UPDATE_N)


def make_run(**charter_changes: object) -> Run:
    return Run(replace(CHARTER, **charter_changes))


def schedule_step(*, peers: int, previous: OuterStep | None = None, run: Run = ENDLESS_RUN) -> OuterStep:
    """Return the outer step for a round in which this many equal peers have trained."""
    equal_weights = [2] * peers
    return next_step(run, previous, number=1, peers=effective_peers(equal_weights), tokens=[TOKENS_PER_PEER] * peers)


def change_of_base(run: Run, step: OuterStep | None, mean_N: np.ndarray, *, peers: float) -> np.ndarray:
    """Return how far an outer step moves the base, after an earlier round has left a momentum of 1 in every weight."""
    momentum = run.outer_optimizer.zero_state(mean_N.size)
    run.outer_optimizer.step(np.zeros_like(mean_N), momentum, np.ones_like(mean_N), 1)

    base_N = np.zeros_like(mean_N)
    run.outer_optimizer.step(base_N, momentum, mean_N, 2, peers=peers, scheduled=step)
    return base_N


def test_more_peers_get_more_momentum_and_less_weight_decay() -> None:
    few = schedule_step(peers=2)
    many = schedule_step(peers=8)
    crowd = schedule_step(peers=10_000)

    assert 0 < few.momentum < many.momentum <= crowd.momentum
    assert crowd.momentum == pytest.approx(FROM_SCRATCH_OUTER.momentum), "the charter's momentum is the limit"
    assert 1 >= few.weight_decay_share > many.weight_decay_share >= crowd.weight_decay_share > 0
    assert 1 < few.inner_lr_factor < many.inner_lr_factor <= crowd.inner_lr_factor
    assert crowd.inner_lr_factor < MAX_REACHES / 2, "updates stay well within the run's limit on their length"


@pytest.mark.parametrize(
    ("rounds", "momentum"),
    [
        pytest.param(120, 1 - 1 / 6.29, id="as long as the gain"),
        pytest.param(200, 0.9, id="a twentieth of the run"),
        pytest.param(480, 0.93, id="as long as the gain allows"),
    ],
)
def test_a_longer_run_gets_the_same_gain_from_a_longer_memory(rounds: int, momentum: float) -> None:
    """The momentum's *memory* is 1 / (1 - momentum) rounds. The ids say how long it is."""
    peers = 8
    run = make_run(lr_decay=RateDecay(tokens=rounds * peers * TOKENS_PER_PEER))

    step = schedule_step(peers=peers, run=run)

    assert step.momentum == pytest.approx(momentum, abs=1e-3)
    gain = 1 + step.momentum_weight / (1 - step.momentum)
    assert gain == pytest.approx(1 + 2 * (peers - 1) ** 0.5)  # 6.29


def test_a_lone_peer_gets_its_own_update_even_after_a_crowd() -> None:
    step = schedule_step(peers=1, previous=schedule_step(peers=50))

    assert np.array_equal(change_of_base(ENDLESS_RUN, step, MEAN_UPDATE_N, peers=1), -MEAN_UPDATE_N)
    assert step.weight_decay_share == 1
    assert step.inner_lr_factor == 1


@pytest.mark.parametrize("decay", [RateDecay(tokens=2400), RateDecay(from_round=2)], ids=["by tokens", "by rounds"])
@pytest.mark.parametrize("peers_in_mean", [3, 8])
def test_a_very_short_run_takes_the_step_without_momentum(decay: RateDecay, peers_in_mean: int) -> None:
    short_run = make_run(lr_decay=decay)
    no_momentum = Nesterov(lr=FROM_SCRATCH_OUTER.lr, momentum=0.0, full_lr_peers=FROM_SCRATCH_OUTER.full_lr_peers)

    step = schedule_step(peers=8, run=short_run)

    change_N = change_of_base(short_run, step, MEAN_UPDATE_N, peers=peers_in_mean)
    expected_N = change_of_base(make_run(outer=no_momentum), None, MEAN_UPDATE_N, peers=peers_in_mean)
    assert np.array_equal(change_N, expected_N)


def test_the_fade_is_the_inner_rates_decay_without_its_warm_up() -> None:
    """The *fade* scales the momentum's part of the step down towards the end of a run."""
    training = Training(recipe=Recipe(warmup_steps=100))
    decay = RateDecay(tokens=1_000_000)
    run = make_run(training=training, lr_decay=decay)
    halfway_through_decay = 900_000

    first = schedule_step(peers=8, run=run)
    late = schedule_step(peers=8, previous=OuterStep(tokens=halfway_through_decay - 8 * TOKENS_PER_PEER), run=run)

    assert first.fade == 1
    assert late.fade == share_by_tokens(training, decay, 1, late.tokens)
    assert late.fade == pytest.approx(0.5)
    unfaded_change = -late.lr * late.momentum_weight * late.momentum
    assert change_of_base(run, late, ZERO_UPDATE_N, peers=8) == pytest.approx(0.5 * unfaded_change)


def test_momentum_does_not_move_the_base_without_contributors_or_tokens() -> None:
    usual = schedule_step(peers=8)
    without_tokens = next_step(ENDLESS_RUN, usual, number=2, peers=8, tokens=[])

    assert change_of_base(ENDLESS_RUN, usual, ZERO_UPDATE_N, peers=8).all()
    assert not change_of_base(ENDLESS_RUN, usual, ZERO_UPDATE_N, peers=effective_peers([])).any()
    assert not change_of_base(ENDLESS_RUN, without_tokens, ZERO_UPDATE_N, peers=8).any()


def test_a_round_without_tokens_does_not_affect_the_schedule() -> None:
    usual = schedule_step(peers=8)

    without_tokens = next_step(ENDLESS_RUN, usual, number=2, peers=8, tokens=[])

    assert without_tokens.weight_decay_share == usual.weight_decay_share
    assert schedule_step(peers=8, previous=without_tokens) == schedule_step(peers=8, previous=usual)


def test_a_rejection_drops_the_momentum_of_every_fragment_once() -> None:
    """Each round steps one *fragment* of the weights, so with four it takes four rounds to reach them all."""
    run = make_run(training=Training(fragments=4))
    step = step_without_results(schedule_step(peers=8), is_rejected=True)

    has_momentum = []
    for _ in range(5):
        step = schedule_step(peers=8, previous=step, run=run)
        has_momentum.append(step.momentum > 0)

    assert has_momentum == [False, False, False, False, True]


def test_one_round_with_a_single_peer_keeps_the_momentum_of_other_fragments() -> None:
    run = make_run(training=Training(fragments=4))

    crowd = schedule_step(peers=50, run=run)
    alone = schedule_step(peers=1, previous=crowd, run=run)
    crowd_again = schedule_step(peers=50, previous=alone, run=run)

    assert alone.momentum == 0
    assert crowd_again.momentum > 0.85


def test_loss_is_stable_and_guards_exclude_nobody_from_one_peer_to_fifty_and_back() -> None:
    """The *guards* leave implausible updates out of the mean, and must not take a change of schedule for a fault."""
    # The loss is a quadratic with noisy gradients, from flat to so steep that one step nearly reaches the minimum.
    random = np.random.default_rng(0)
    curvature_N = np.geomspace(0.01, 0.7, ELEMENTS, dtype=np.float32)
    random.shuffle(curvature_N)
    replicas = [Replica(str(index), torch.zeros(ELEMENTS)) for index in range(50)]

    def inner_step(_round: int, training_replicas: Sequence[Replica]) -> None:
        for replica in training_replicas:
            noise_N = random.standard_normal(ELEMENTS, np.float32) / 100
            replica.load((1 - curvature_N) * replica.weights() + noise_N)

    run = make_run(training=Training(inner_steps=1))
    diloco = DiLoCo(run=run, base_N=np.zeros(ELEMENTS, np.float32), replicas=replicas, inner_step=inner_step)
    losses: list[float] = []
    decay_shares: list[float] = []

    peers_by_round = [1] * 60 + [50] * 15 + [1] * 15
    for round_number, peers in enumerate(peers_by_round, start=1):
        present = replicas[:peers]
        diloco.round(round_number, present)
        losses.append(float(curvature_N @ diloco.base_N**2))
        decay_shares.append(diloco.step.weight_decay_share)
        for replica in present:
            assert not any(replica.judge.leaves_out(other.name) for other in present)

    end_alone = 59
    end_of_crowd = 74
    highest_settled_loss = max(losses[40 : end_alone + 1])
    assert max(losses[end_alone + 1 :]) < 1.1 * highest_settled_loss
    assert losses[end_of_crowd] < losses[end_alone] / 2
    assert decay_shares[end_alone] == 1
    assert decay_shares[end_of_crowd] < 1
    assert decay_shares[-1] == 1


def test_each_groups_own_weight_decay_is_scaled_and_put_back() -> None:
    groups: list[dict[str, float]] = [{"weight_decay": 0.2}, {"weight_decay": 0.0}, {}]

    for share in (1.0, 0.5, 0.5, 0.25, 1.0):
        step = None if share == 1 else OuterStep(weight_decay_share=share)
        apply_outer_step_limits(groups, step)

        assert [group.get("weight_decay") for group in groups] == [0.2 * share, 0.0, None]


@pytest.mark.parametrize("written", [{}, {"limited_weight_decay": 0.05, "limited_momentum": 0.5}], ids=["0.10", "0.11"])
def test_an_optimizer_that_an_earlier_release_saved_gets_its_own_values_back(written: dict[str, float]) -> None:
    group = {"weight_decay": 0.05, "betas": (0.5, 0.99), "initial_weight_decay": 0.2, "initial_momentum": 0.9} | written

    apply_outer_step_limits([group], None)

    assert group == {"weight_decay": 0.2, "betas": (0.9, 0.99)}


def test_limits_leave_unused_settings_and_the_loops_own_keys_alone() -> None:
    groups = [{"weight_decay": 0.1, "initial_weight_decay": 0.2, "momentum": None}, {"betas": (None, 0.99)}]
    before = [dict(group) for group in groups]

    apply_outer_step_limits(groups, OuterStep(weight_decay_share=0.5, max_inner_lag=1.0))
    assert groups[0]["weight_decay"] == 0.05
    apply_outer_step_limits(groups, None)

    assert groups == before


def error_growth(step: OuterStep, momentum: float, *, sync_steps: int, delay_steps: int, is_nesterov: bool) -> float:
    """Return the largest factor by which an error grows between two averagings of a weight. Below 1 is stable.

    On a quadratic loss, training is linear in five numbers: the base, the outer momentum, the update that is being
    averaged, the trainer's weight and its inner momentum. Training the five unit vectors gives the matrix of that
    linear map, whose largest eigenvalue is the result. This is done for 40 curvatures at once, from flat to steep.

    Args:
        momentum: The inner optimizer's momentum, which is Nesterov's if `is_nesterov`.
        sync_steps: The inner steps between two averagings.
        delay_steps: The inner steps until an averaging's result arrives.
    """
    curvatures = np.geomspace(1e-3, 0.5, 40)[:, None]
    base, outer_momentum, update, weight, inner_momentum = (np.tile(unit, (len(curvatures), 1)) for unit in np.eye(5))
    start_weight = weight

    for inner_step in range(1, sync_steps + 1):
        inner_momentum = momentum * inner_momentum + (1 - momentum) * weight
        direction = momentum * inner_momentum + (1 - momentum) * weight if is_nesterov else inner_momentum
        weight = weight - curvatures * direction
        if inner_step == delay_steps:
            # The new base arrives, and the trainer reapplies the steps that it has made in the meantime.
            outer_momentum = step.momentum * outer_momentum + update
            base = base - step.lr * (update + step.momentum_weight * outer_momentum)
            weight = base + weight - start_weight
            start_weight = base

    next_update = start_weight - weight
    matrices = np.stack([base, outer_momentum, next_update, weight, inner_momentum], axis=1)
    return abs(np.linalg.eigvals(matrices)).max()


@pytest.mark.parametrize("round_steps", [1, 2, 3, 4, 8, 30])
@pytest.mark.parametrize("fragments", [1, 2, 4])
@pytest.mark.parametrize("peers", [2, 8, 50])
def test_inner_and_outer_momentum_are_stable_together(peers: int, fragments: int, round_steps: int) -> None:
    """The trainer does not wait, so each result comes a whole round late."""
    run = make_run(training=Training(fragments=fragments, waits=False, batch_size=1, sequence_length=1))
    step = next_step(run, None, number=1, peers=peers, tokens=[round_steps] * peers)
    sync_steps = round_steps * fragments
    timing = {"sync_steps": sync_steps, "delay_steps": round_steps}
    adamw = {"betas": (0.9, 0.95)}
    muon = {"momentum": 0.8}

    apply_outer_step_limits([adamw, muon], step)

    assert error_growth(step, adamw["betas"][0], **timing, is_nesterov=False) < 1
    assert error_growth(step, muon["momentum"], **timing, is_nesterov=True) < 1

    # The limit is needed: with few steps, AdamW's usual 0.9 diverges, and more so under Nesterov's outer momentum.
    if sync_steps <= 2:
        assert error_growth(step, 0.9, **timing, is_nesterov=False) > 1
    if sync_steps <= 4:
        nesterov_momentum = 1 - 1 / step.level
        nesterov_step = replace(step, momentum=nesterov_momentum, momentum_weight=nesterov_momentum)
        assert error_growth(nesterov_step, 0.9, **timing, is_nesterov=False) > 1

    # A lone peer has no outer momentum, and so gets its own settings back.
    apply_outer_step_limits([adamw, muon], schedule_step(peers=1, previous=step))

    assert adamw["betas"] == (0.9, 0.95)
    assert muon["momentum"] == 0.8


@pytest.mark.parametrize("round_steps", [2, 3, 5, 8, 16, 30])
@pytest.mark.parametrize("peers", [2, 4, 8, 50])
def test_the_higher_momentum_for_early_results_is_stable(peers: int, round_steps: int) -> None:
    training = Training(waits=False, batch_size=1, sequence_length=1)
    step = next_step(make_run(training=training), None, number=1, peers=peers, tokens=[round_steps] * peers)

    for delay_steps in range(1, round_steps + 1):
        timing = {"sync_steps": round_steps, "delay_steps": delay_steps}
        adamw = {"betas": (0.9, 0.95)}
        muon = {"momentum": 0.8}

        apply_outer_step_limits([adamw, muon], for_real_delay(step, training, delay_steps / round_steps))

        assert error_growth(step, adamw["betas"][0], **timing, is_nesterov=False) < 1
        assert error_growth(step, muon["momentum"], **timing, is_nesterov=True) < 1


def test_neither_a_huge_claim_nor_unreported_tokens_move_the_limit_on_inner_momentum() -> None:
    steps = 8
    tokens = steps * CHARTER.training.batch_size * CHARTER.training.sequence_length
    run = make_run(training=replace(CHARTER.training, inner_steps=steps, fragments=1))

    def limit_for(claimed_tokens: list[int]) -> float | None:
        return next_step(run, None, number=1, peers=8, tokens=claimed_tokens).max_inner_lag

    usual_limit = limit_for([tokens] * 8)
    assert limit_for([tokens] * 7 + [32 * tokens]) == usual_limit
    assert limit_for([steps] * 8) == usual_limit, "a loop that reports no tokens counts one for each step"
