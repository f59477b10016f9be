"""The optimizer's state survives a restart in another memory mode, and a fallback to the lean mode during training.

A state has one of three *forms*: "full" or "8bit" beside float32 weights, or "lean", in which the weights are smaller
too. `InnerState` saves it in a folder with a digest of the set-up. Constructing one loads and converts a saved state.
"""

import itertools
import json
from pathlib import Path

import pytest
import torch
from safetensors import safe_open

from peers.machine.accelerator import cpu
from peers.training.inner_optimizer import inner_optimizer
from peers.training.lean.optimizer import step_down
from peers.training.state import forms
from peers.training.state.files import STATE_FILE
from peers.training.state.inner_state import InnerState
from tests.long import LONG
from tests.unit.peers.models.operations import relative_error
from tests.unit.peers.training.lean.small_models import (
    LEAN_WEIGHT_PRECISION,
    ModelWithOptimizer,
    build_with_optimizer,
    make_training,
    read_weights,
)

FORMS = ("full", "8bit", "lean")
DIGEST = "this set-up"


@pytest.fixture(autouse=True)
def convert_in_several_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forms, "_ELEMENTS_AT_ONCE", 3000)


def change_in_next_step(trainee: ModelWithOptimizer) -> torch.Tensor:
    """Return how one more step changes the weights. Its gradients are fixed, so this shows the optimizer's state."""
    weights_before = read_weights(trainee.model)
    trainee.step_randomly(seed=99)
    return read_weights(trainee.model) - weights_before


def save_state(folder: Path, trainee: ModelWithOptimizer, steps: int, digest: str = DIGEST) -> None:
    warning = InnerState(folder, trainee.model, trainee.optimizer, digest).save_if_due(round_number=7, steps=steps)
    assert not warning


@LONG
@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
@pytest.mark.parametrize(("old_form", "new_form"), list(itertools.permutations(FORMS, 2)))
def test_restart_in_another_memory_mode_resumes_the_optimizer(
    old_form: str, new_form: str, optimizer: str, tmp_path: Path
) -> None:
    old = build_with_optimizer(old_form, make_training(optimizer))
    new = build_with_optimizer(new_form, make_training(optimizer))
    for seed in range(4):
        old.step_randomly(seed)
    save_state(tmp_path, old, steps=4, digest=old_form)

    state = InnerState(tmp_path, new.model, new.optimizer, digest=new_form, convertible_digests=[old_form])

    assert state.start_message == "the inner optimizer resumes from round 7"
    assert relative_error(change_in_next_step(new), change_in_next_step(old)) < 0.05


@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
def test_lean_restart_resumes_bit_for_bit(optimizer: str, tmp_path: Path) -> None:
    training = make_training(optimizer)
    old = build_with_optimizer("lean", training)
    new = build_with_optimizer("lean", training)
    # A step at a rate of zero fills the old optimizer's state, and leaves both models with the same weights.
    old.set_learning_rate(0.0)
    old.step_randomly(seed=0)
    old.set_learning_rate(training.inner_lr)
    save_state(tmp_path, old, steps=1)

    # The file has a digest of its own, so that a release without the lean mode does not try to load it.
    with safe_open(tmp_path / STATE_FILE, "pt") as file:
        assert json.loads(file.metadata()["about"])["made_with"] != DIGEST

    assert "resumes" in InnerState(tmp_path, new.model, new.optimizer, DIGEST).start_message
    assert torch.equal(change_in_next_step(new), change_in_next_step(old))


def test_a_state_of_other_shapes_is_dropped(tmp_path: Path) -> None:
    save_state(tmp_path, build_with_optimizer("full", make_training("adamw")), steps=1)
    larger = build_with_optimizer("lean", make_training("adamw"), intermediate_size=200)

    assert "is damaged" in InnerState(tmp_path, larger.model, larger.optimizer, DIGEST).start_message


@pytest.mark.parametrize(
    ("form", "optimizer"), [("full", "adamw"), ("full", "muon"), ("8bit", "adamw"), ("lean", "muon")]
)
def test_mode_fallback_keeps_weights_states_rates_and_object_identities(form: str, optimizer: str) -> None:
    training = make_training(optimizer)
    converted = build_with_optimizer(form, training)
    unconverted = build_with_optimizer(form, training)
    for trainee in (converted, unconverted):
        trainee.set_learning_rate(2e-4)
        for seed in range(4):
            trainee.step_randomly(seed)
    model, old_optimizer = converted
    state = old_optimizer.state
    groups = old_optimizer.param_groups

    lean_optimizer = step_down(model, old_optimizer, lambda: inner_optimizer(model, training, device=cpu()), "cpu")

    # Other parts of the trainer hold references to these two objects.
    assert lean_optimizer.state is state
    assert lean_optimizer.param_groups is groups
    torch.testing.assert_close(read_weights(model), read_weights(unconverted.model), rtol=LEAN_WEIGHT_PRECISION, atol=0)
    lean = ModelWithOptimizer(model, lean_optimizer)
    assert relative_error(change_in_next_step(lean), change_in_next_step(unconverted)) < 0.05
