"""The upper bounds on the useful size of a swarm."""

from dataclasses import replace as changed

import pytest
from msgspec.structs import replace

from peers.founding.options import RunOptions
from peers.founding.throughput import step_seconds
from peers.founding.useful_size import predict_useful_size
from swarm.charter.manifest import RateDecay
from tests.unit.peers.founding.charters import make_home_run_charter

PUBLIC = RunOptions(tokens=20 * 10**9, batch_size=32, round_seconds=300)


def test_the_critical_batch_size_is_the_published_one() -> None:
    """The scaling law gives 678 sequences of 2,048 for a minimum of a billion tokens. The run needs twice that."""
    enough = predict_useful_size(
        make_home_run_charter(1e8, RunOptions(tokens=2 * 10**9, batch_size=32, round_seconds=10))
    )
    assert (enough.cause, enough.critical_batch_tokens, enough.gpus) == ("critical_batch", 1_400_000, 21)


@pytest.mark.parametrize("round_seconds", [1, 300])
def test_the_swarm_at_the_limit_makes_twenty_outer_steps_a_fragment(round_seconds: float) -> None:
    charter = make_home_run_charter(1e9, changed(PUBLIC, tokens=10**8, round_seconds=round_seconds))
    enough = predict_useful_size(charter)
    steps = max(1, round_seconds / step_seconds(charter))
    rounds = 10**8 / (enough.gpus_by_outer_steps * steps * 32 * 2048)
    assert rounds / charter.training.fragments == pytest.approx(20, rel=0.05)


@pytest.mark.parametrize(
    ("parameters", "options", "least", "most", "cause"),
    [
        (6e5, RunOptions(), 2, 128, "outer_steps"),
        (135e6, RunOptions(tokens=4_000_000), 1, 1, "outer_steps"),
        (1e9, RunOptions(), 50, 128, "critical_batch"),
        (1e9, RunOptions(tokens=10**12), 129, 1000, "critical_batch"),
        (1e9, RunOptions(tokens=10**9, batch_size=1024), 1, 1, "critical_batch"),
        (1e9, RunOptions(tokens=1), 1, 1, "outer_steps"),
    ],
)
def test_smaller_of_the_two_limits_is_reported(
    parameters: float, options: RunOptions, least: int, most: int, cause: str
) -> None:
    enough = predict_useful_size(make_home_run_charter(parameters, options))
    assert least <= enough.gpus <= most
    assert enough.cause == cause
    assert enough.is_beyond_studies == (enough.gpus > 128)


def test_each_remedy_raises_the_useful_swarm_size() -> None:
    def gpus(parameters: float, options: RunOptions) -> int:
        return predict_useful_size(make_home_run_charter(parameters, options)).gpus

    assert gpus(1e9, changed(PUBLIC, batch_size=16)) > gpus(1e9, PUBLIC)
    assert gpus(135e6, RunOptions(tokens=400_000_000)) > gpus(135e6, RunOptions(tokens=4_000_000))
    assert gpus(4e6, RunOptions()) > gpus(6e5, RunOptions())


def test_a_charter_without_planned_tokens_is_taken_as_compute_optimal() -> None:
    charter = make_home_run_charter(1e9, PUBLIC)
    assert predict_useful_size(replace(charter, lr_decay=RateDecay())) == predict_useful_size(charter)
