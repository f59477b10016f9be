"""Tests the predictions of a swarm's speed-up, and of how many GPUs a run can use before more of them stop helping.

That number is at most the smaller of two limits. One step of all peers together should not exceed the *critical batch
size*, beyond which larger batches teach no more. And the run should not use up its tokens in fewer than 20 outer steps.
"""

import dataclasses
import json

import pytest
from msgspec.structs import replace

from peers.founding.options import RunOptions
from peers.founding.throughput import step_seconds
from peers.founding.useful_size import UsefulSize, fitted_speed_up, predict_useful_size, speed_up_warnings
from swarm.charter.manifest import RateDecay
from tests.paths import RESULTS
from tests.unit.peers.founding.charters import make_home_run_charter

BATCH_SIZE = 32
STEP_TOKENS = BATCH_SIZE * 2048
PUBLIC_RUN = RunOptions(tokens=20 * 10**9, batch_size=BATCH_SIZE, round_seconds=300)
"""Options for a model of a billion parameters, with the compute-optimal 20 tokens for each."""


def predict(parameters: float, options: RunOptions) -> UsefulSize:
    return predict_useful_size(make_home_run_charter(parameters, options))


def test_the_critical_batch_size_is_the_published_one() -> None:
    # The published law gives 678 sequences of 2,048 tokens, or 1.4 million, for a loss that takes at least a billion
    # tokens to reach. At that batch size, a run needs twice as many tokens as that minimum.
    options = RunOptions(tokens=2 * 10**9, batch_size=BATCH_SIZE, round_seconds=10)

    size = predict(1e8, options)

    assert size.critical_batch_tokens == 1_400_000
    assert size.peers_by_batch == 678 // BATCH_SIZE


@pytest.mark.parametrize("round_seconds", [1, 300])
def test_the_swarm_at_the_limit_makes_twenty_outer_steps_a_fragment(round_seconds: float) -> None:
    run_tokens = 10**8
    charter = make_home_run_charter(
        1e9, dataclasses.replace(PUBLIC_RUN, tokens=run_tokens, round_seconds=round_seconds)
    )

    gpus = predict_useful_size(charter).gpus_by_outer_steps

    # Even a very short round waits for one step.
    steps_per_gpu_and_round = max(1, round_seconds / step_seconds(charter))
    round_tokens = gpus * steps_per_gpu_and_round * STEP_TOKENS
    rounds = run_tokens / round_tokens
    # Each round makes an outer step for one fragment of the model.
    assert rounds / charter.training.fragments == pytest.approx(20, rel=0.05)


@pytest.mark.parametrize(
    ("parameters", "options", "min_gpus", "max_gpus", "cause"),
    [
        pytest.param(6e5, RunOptions(), 2, 128, "outer_steps", id="a toy model is soon trained"),
        pytest.param(135e6, RunOptions(tokens=4_000_000), 1, 1, "outer_steps", id="few tokens are soon used up"),
        pytest.param(1e9, RunOptions(), 5, 15, "outer_steps", id="the usual public run"),
        pytest.param(1e9, RunOptions(tokens=10**12), 40, 128, "outer_steps", id="a long run has more outer steps"),
        pytest.param(
            1e9, RunOptions(tokens=10**9, batch_size=1024), 1, 1, "critical_batch", id="one batch is too large"
        ),
        pytest.param(1e9, RunOptions(tokens=1), 1, 1, "critical_batch", id="never fewer than one GPU"),
    ],
)
def test_the_useful_size_and_its_cause_are_reported(
    parameters: float, options: RunOptions, min_gpus: int, max_gpus: int, cause: str
) -> None:
    size = predict(parameters, options)

    assert min_gpus <= size.gpus <= max_gpus
    assert size.cause == cause
    # The largest published study of DiLoCo had 128 replicas.
    assert size.is_beyond_studies == (size.gpus > 128)


def test_smaller_batches_let_more_peers_share_the_critical_batch() -> None:
    half_the_batch = dataclasses.replace(PUBLIC_RUN, batch_size=BATCH_SIZE // 2)

    assert predict(1e9, half_the_batch).peers_by_batch > predict(1e9, PUBLIC_RUN).peers_by_batch


def test_more_tokens_let_more_gpus_help() -> None:
    assert predict(135e6, RunOptions(tokens=400_000_000)).gpus > predict(135e6, RunOptions(tokens=4_000_000)).gpus


def test_a_larger_model_lets_more_gpus_help() -> None:
    assert predict(4e6, RunOptions()).gpus > predict(6e5, RunOptions()).gpus


def test_a_charter_without_planned_tokens_is_taken_as_compute_optimal() -> None:
    compute_optimal = make_home_run_charter(1e9, PUBLIC_RUN)
    unplanned = replace(compute_optimal, lr_decay=RateDecay())

    assert predict_useful_size(unplanned) == predict_useful_size(compute_optimal)


def test_the_formula_is_within_15_per_cent_of_the_simulations_that_it_is_fitted_to() -> None:
    benchmark = json.loads((RESULTS / "scaling.json").read_text())
    step_tokens = benchmark["training"]["batch_size"] * benchmark["training"]["sequence_length"]
    swarms = [swarm for swarm in benchmark["results"] if "0.9" not in swarm["name"]]

    assert len(swarms) == 4
    for swarm in swarms:
        speed_up = fitted_speed_up(swarm["peers"], swarm["outer_steps"], step_tokens, swarm["tokens"][-1])
        assert speed_up == pytest.approx(swarm["worth"], rel=0.15)


@pytest.mark.parametrize(
    ("peers", "tokens", "beginnings"),
    [
        (1, 10**8, []),
        (8, 10**11, []),
        (50, 10**11, ["the plan averages too rarely", "more volunteers would add little"]),
        (300, 10**13, ["more volunteers would add little"]),
    ],
)
def test_rare_averaging_and_needless_volunteers_are_named(peers: int, tokens: int, beginnings: list[str]) -> None:
    options = RunOptions(peers=peers, tflops=30, tokens=tokens)

    warnings = speed_up_warnings(make_home_run_charter(1e9, options), options)

    assert [warning.split(":")[0] for warning in warnings] == beginnings


@pytest.mark.parametrize(("peers", "tokens", "count"), [(50, 10**10, 1), (4, 10**11, 0), (50, 10**8, 0)])
def test_a_long_continuation_that_averages_rarely_is_named(peers: int, tokens: int, count: int) -> None:
    options = RunOptions(peers=peers, tflops=30, tokens=tokens)
    charter = make_home_run_charter(1e9, options)
    adopted = replace(charter, model=replace(charter.model, checkpoint_digest="a" * 64))

    warnings = speed_up_warnings(adopted, options)

    assert [warning.split(":")[0] for warning in warnings] == count * ["the plan may average too rarely"]


def test_no_speed_up_is_predicted_for_a_pretrained_model() -> None:
    charter = make_home_run_charter(1e9, PUBLIC_RUN)
    adopted = replace(charter, model=replace(charter.model, checkpoint_digest="a" * 64))

    assert predict_useful_size(charter).speed_up is not None
    assert predict_useful_size(adopted).speed_up is None
