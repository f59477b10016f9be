"""The lean memory mode on two simulated cards. `test_on_device.py` runs this file in one process (*rank*) for each.

The *lean* mode holds weights in three bytes and the optimizer's moments in one each. Every rank has a whole *replica*
of the model, and the replicas must stay identical, although lean steps round at random.
"""

import json
from contextlib import closing
from pathlib import Path

import pytest
import torch

from peers.machine.device import NoMemoryError
from peers.models.model import build
from peers.training.state.inner_state import InnerState
from peers.training.state.sharded import ShardedInnerState
from peers.training.step import InnerStep, StepOptions
from swarm.charter.manifest import Training
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.node.training.messages import Base
from swarm.vector import corrected
from tests.unit.diloco.fake_node import FakeNode, flatten_weights
from tests.unit.peers.models.operations import relative_error
from tests.unit.peers.training.lean.small_models import make_training, read_first_moments, read_weights
from tests.unit.peers.training.on_device.simulated_card import (
    MODEL_CONFIG,
    TRAINING,
    fail_allocation,
    flatten_on_cpu,
    make_step,
    record_allocations,
)
from tests.unit.peers.training.on_device.two_ranks import (
    CARDS,
    OWN_TOKENS_BL,
    RANKS,
    first_ranks_folder,
    is_same_on_both_ranks,
    only_on_second_rank,
)

DIGEST = "this set-up"


def make_lean_step(training: Training) -> InnerStep:
    return InnerStep(build(json.dumps(MODEL_CONFIG)), training, CARDS, StepOptions(ranks=RANKS, memory_mode="lean"))


def assert_identical_replicas(step: InnerStep) -> None:
    assert is_same_on_both_ranks(read_weights(step.model))
    assert is_same_on_both_ranks(read_first_moments(step.model, step.inner))


def test_lean_replicas_keep_the_same_bits_also_if_one_runs_out_of_memory() -> None:
    step = make_lean_step(make_training("muon", batch_size=4))
    weights_before = read_weights(step.model)

    step(OWN_TOKENS_BL)
    with record_allocations() as allocations:
        step.updater.step()
    assert_identical_replicas(step)
    assert relative_error(read_weights(step.model), weights_before) > 0

    # The second rank fails where it last expands a weight to float32. That is in AdamW, which runs after Muon.
    expansions = [index for index, function in enumerate(allocations) if function == "swarm.vector.corrected.join"]
    with fail_allocation(only_on_second_rank(expansions[-1])), pytest.raises(NoMemoryError):
        step.updater.step()
    assert_identical_replicas(step)


def test_optimizer_state_converts_from_lean_replicas_to_shards_and_back(tmp_path: Path) -> None:
    folder = first_ranks_folder(tmp_path)
    lean = make_lean_step(TRAINING)
    sharded = make_step(CARDS, StepOptions(ranks=RANKS, is_sharded=True))
    lean_again = make_lean_step(TRAINING)

    lean(OWN_TOKENS_BL)
    expected_moments = read_first_moments(lean.model, lean.inner)
    assert not InnerState(folder, lean.model, lean.inner, DIGEST, RANKS).save_if_due(round_number=3, steps=1)
    RANKS.wait()

    # A sharded trainer in float32 loads that state exactly, and saves it in its own form.
    sharded_state = ShardedInnerState(folder, sharded.model, sharded.inner, DIGEST, RANKS)
    assert "resumes from round 3" in sharded_state.start_message
    sharded_moments = flatten_on_cpu(sharded.inner.state[weight]["exp_avg"] for weight in sharded.model.parameters())
    assert torch.equal(sharded_moments, expected_moments)
    assert not sharded_state.save_if_due(round_number=4, steps=1)
    RANKS.wait()

    # Lean replicas load it from there, rounding it to 8 bits again.
    assert "resumes from round 4" in InnerState(folder, lean_again.model, lean_again.inner, DIGEST, RANKS).start_message
    assert relative_error(read_first_moments(lean_again.model, lean_again.inner), expected_moments) < 0.02
    assert_identical_replicas(lean_again)
    assert {int(state["step"]) for state in lean_again.inner.state.values()} == {1}


def test_replicas_load_a_new_base_in_the_middle_of_a_mode_fallback() -> None:
    """After a fallback to the lean mode has run out of memory, the ranks have converted different weights."""
    training = make_training("adamw", batch_size=4, inner_steps=4)
    step = make_lean_step(training)
    base_N = flatten_weights(step.model)

    # Each rank has a node of its own, and both send the same.
    with closing(FakeNode(base_N.size)) as node:
        node.send_base(1, base_N)
        optimizer = SwarmOptimizer(step.model, step.inner, node.trainer, node.shared, training, ranks=RANKS)
        step(OWN_TOKENS_BL)
        optimizer.count_step()
        trained_N = flatten_weights(step.model)

        # On the second rank, one weight is still in float32.
        if not RANKS.is_first:
            weight = step.model.lm_head.weight
            weight.data = corrected.values(weight).view(weight.shape).to(weight.device)
            corrected.attach(weight, None)

        node.store_base(1.1 * base_N)
        node.send(Base(2, keeps_steps=True))
        optimizer.idle(1.0)

    # The base has grown by a tenth, and the step is kept on top of it.
    weights_N = flatten_weights(step.model)
    assert weights_N == pytest.approx(trained_N + 0.1 * base_N, abs=1e-5)
    assert is_same_on_both_ranks(torch.from_numpy(weights_N))
