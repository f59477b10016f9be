"""The lean mode on two ranks. Both run every case."""

import json
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from peers.machine.device import NoMemoryError
from peers.models.model import build
from peers.training.state.inner_state import InnerState
from peers.training.state.sharded import ShardedInnerState
from peers.training.step import InnerStep, StepOptions
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.node.training.messages import Base
from swarm.vector import corrected
from tests.unit.diloco.fake_node import FakeNode, flatten_weights
from tests.unit.peers.training.lean.small_models import distance, first_moments_of, training_with, weights_of
from tests.unit.peers.training.on_device.simulated_card import MODEL, TRAINING, failing, flat, step_on
from tests.unit.peers.training.on_device.two_cards import CARDS, OURS_BL, PARTS, RANKS, on_second

LEAN = StepOptions(ranks=RANKS, memory_mode="lean")


def lean_step(training: Any) -> InnerStep:
    return InnerStep(build(json.dumps(MODEL)), training, CARDS, LEAN)


def is_same_on_both(step: InnerStep) -> bool:
    held = weights_of(step.model), first_moments_of(step.model, step.inner)
    return len(set(RANKS.gather(b"".join(each.numpy().tobytes() for each in held)))) == 1


def test_lean_replicas_keep_the_same_bits_also_if_one_runs_out_of_memory() -> None:
    step = lean_step(training_with("muon", batch_size=4))
    before = weights_of(step.model)
    step(OURS_BL)
    with failing(None) as callers:
        step.updater.step()
    assert is_same_on_both(step)
    assert distance(weights_of(step.model), before) > 0
    in_adamw = len(callers) - callers[::-1].index("swarm.vector.corrected.join") - 1
    with failing(on_second(in_adamw)), pytest.raises(NoMemoryError):
        step.updater.step()
    assert is_same_on_both(step)


def test_optimizer_state_converts_from_lean_replicas_to_shards_and_back(tmp_path: Path) -> None:
    folder = Path(RANKS.broadcast_bytes(lambda: bytes(tmp_path)).decode())
    lean = lean_step(TRAINING)
    cut = step_on(CARDS, replace(PARTS, precision=None))
    again = lean_step(TRAINING)
    lean(OURS_BL)
    right = first_moments_of(lean.model, lean.inner)
    assert not InnerState(folder, lean.model, lean.inner, "these", RANKS).save_if_due(3, 1)
    RANKS.wait()
    parts = ShardedInnerState(folder, cut.model, cut.inner, "these", RANKS)
    assert "resumes from round 3" in parts.start_message
    assert distance(flat(cut.inner.state[each]["exp_avg"] for each in cut.model.parameters()), right) == 0
    assert not parts.save_if_due(4, 1)
    RANKS.wait()
    assert "resumes from round 4" in InnerState(folder, again.model, again.inner, "these", RANKS).start_message
    assert distance(first_moments_of(again.model, again.inner), right) < 0.02
    assert is_same_on_both(again)
    assert {int(state["step"]) for state in again.inner.state.values()} == {1}


def test_replicas_load_a_new_base_in_the_middle_of_a_mode_fallback() -> None:
    """After a mode fallback has run out of memory, the ranks have converted different numbers of weights."""
    training = training_with("adamw", batch_size=4, inner_steps=4)
    step = lean_step(training)
    base_N = flatten_weights(step.model)
    weight = step.model.lm_head.weight
    with closing(FakeNode(base_N.size)) as node:  # each rank hears the same
        node.send_base(1, base_N)
        optimizer = SwarmOptimizer(step.model, step.inner, node.trainer, node.shared, training, ranks=RANKS)
        step(OURS_BL)
        optimizer.count_step()
        stepped_N = flatten_weights(step.model)
        if not RANKS.is_first:
            weight.data = corrected.values(weight).view(weight.shape).to(weight.device)
            corrected.attach(weight, None)
        node.store_base(1.1 * base_N)
        node.send(Base(2, keeps_steps=True))
        optimizer.idle(1.0)
    assert flatten_weights(step.model) == pytest.approx(stepped_N + 0.1 * base_N, abs=1e-5)
    assert len(set(RANKS.gather(flatten_weights(step.model).tobytes()))) == 1
