"""Tests that `tapestry found` allows for the time of Muon's step when it chooses a batch and a round."""

import json

import pytest

from peers.founding.default_model import Llama
from peers.founding.options import RunOptions
from peers.founding.throughput import peer_step_seconds
from swarm.charter.manifest import Charter
from tests.unit.peers.founding.charters import make_home_run_charter

TINY = Llama(width=128, inner_width=344, layers=4)
SMALL = Llama(width=512, inner_width=1408, layers=8)


def found(shape: Llama, context: int, options: RunOptions) -> Charter:
    config_json = json.dumps(shape.config(context))
    return make_home_run_charter(shape.parameters(256), options, config_json=config_json)


@pytest.mark.parametrize(
    ("context", "options", "batch_size", "inner_steps"),
    [
        pytest.param(64, RunOptions(tokens=1_536_000), 16, 3, id="a short context"),
        pytest.param(256, RunOptions(tokens=1_536_000), 4, 10, id="the usual context"),
        pytest.param(64, RunOptions(tokens=800_000), 8, 5, id="a short run"),
        pytest.param(64, RunOptions(tokens=300_000), 4, 10, id="too short for a larger batch"),
        pytest.param(64, RunOptions(tokens=1_536_000, peers=4), 8, 5, id="more peers share the steps"),
        pytest.param(64, RunOptions(inner_optimizer="adamw"), 4, 10, id="AdamW"),
        pytest.param(64, RunOptions(batch_size=12), 12, 10, id="a typed batch"),
    ],
)
def test_a_tiny_model_gets_a_batch_that_outweighs_muon(
    context: int, options: RunOptions, batch_size: int, inner_steps: int
) -> None:
    training = found(TINY, context, options).training

    assert training.batch_size == batch_size
    assert training.inner_steps == inner_steps


def test_muon_doubles_the_predicted_step_of_a_cpu_with_a_small_batch() -> None:
    with_muon = RunOptions(tflops=0.01, batch_size=6)
    with_adamw = RunOptions(tflops=0.01, batch_size=6, inner_optimizer="adamw")

    muon_s = peer_step_seconds(found(TINY, 64, with_muon), with_muon)
    adamw_s = peer_step_seconds(found(TINY, 64, with_adamw), with_adamw)

    assert muon_s == pytest.approx(2 * adamw_s, rel=0.05)


def test_a_slow_cpu_keeps_a_batch_that_costs_about_as_much_as_muon() -> None:
    with_muon = found(SMALL, 128, RunOptions(tflops=0.01)).training
    with_adamw = found(SMALL, 128, RunOptions(tflops=0.01, inner_optimizer="adamw")).training

    assert with_muon.batch_size == 8
    assert with_adamw.batch_size == 2
