"""The optimizer's state is preserved across a restart in any memory mode, and a fallback to a smaller mode."""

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
from tests.unit.peers.training.lean.small_models import distance, made, step_randomly, training_with, weights_of

FORMS = ("full", "8bit", "lean")


@pytest.fixture(autouse=True)
def several_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forms, "_ELEMENTS_AT_ONCE", 3000)


def next_move(model: torch.nn.Module, inner: torch.optim.Optimizer) -> torch.Tensor:
    before = weights_of(model)
    step_randomly(model, inner, 99)
    return weights_of(model) - before


@LONG
@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
@pytest.mark.parametrize(("old", "new"), list(itertools.permutations(FORMS, 2)))
def test_restart_in_another_memory_mode_resumes_the_optimizer(
    old: str, new: str, optimizer: str, tmp_path: Path
) -> None:
    first, second = (made(form, training_with(optimizer)) for form in (old, new))
    for seed in range(4):
        step_randomly(*first, seed)
    assert not InnerState(tmp_path, *first, old).save_if_due(7, 4)
    assert (
        InnerState(tmp_path, *second, new, convertible_digests=[old]).start_message
        == "the inner optimizer resumes from round 7"
    )
    assert distance(next_move(*second), next_move(*first)) < 0.05


@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
def test_lean_restart_resumes_bit_for_bit(optimizer: str, tmp_path: Path) -> None:
    first, second = (made("lean", training_with(optimizer)) for _ in range(2))
    for group in first[1].param_groups:
        group["lr"] = 0.0
    step_randomly(*first, 0)
    for group, other in zip(first[1].param_groups, second[1].param_groups, strict=True):
        group["lr"] = other["lr"]
    assert not InnerState(tmp_path, *first, "these").save_if_due(7, 1)
    with safe_open(tmp_path / STATE_FILE, "pt") as file:
        assert json.loads(file.metadata()["about"])["made_with"] != "these", "a release must not take it for its own"
    assert "resumes" in InnerState(tmp_path, *second, "these").start_message
    assert torch.equal(next_move(*second), next_move(*first))


def test_a_state_of_other_shapes_is_dropped(tmp_path: Path) -> None:
    assert not InnerState(tmp_path, *made("full", training_with("adamw")), "these").save_if_due(1, 1)
    larger = made("lean", training_with("adamw"), intermediate_size=200)
    assert "is damaged" in InnerState(tmp_path, *larger, "these").start_message


@pytest.mark.parametrize(
    ("form", "optimizer"), [("full", "adamw"), ("full", "muon"), ("8bit", "adamw"), ("lean", "muon")]
)
def test_mode_fallback_keeps_weights_states_rates_and_object_identities(form: str, optimizer: str) -> None:
    training = training_with(optimizer)
    (model, old), staying = made(form, training), made(form, training)
    for each in ((model, old), staying):
        for group in each[1].param_groups:
            group["lr"] = 2e-4
        for seed in range(4):
            step_randomly(*each, seed)
    state = old.state
    groups = old.param_groups
    new = step_down(model, old, lambda: inner_optimizer(model, training, device=cpu()), "cpu")
    assert new.state is state
    assert new.param_groups is groups
    torch.testing.assert_close(weights_of(model), weights_of(staying[0]), rtol=2**-16, atol=0)
    assert distance(next_move(model, new), next_move(*staying)) < 0.05
