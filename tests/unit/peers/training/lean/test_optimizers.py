"""The lean optimizers beside torch's float32 AdamW and our float32 Muon, on the same gradients."""

from collections.abc import Callable

import pytest
import torch
from torch import Tensor, nn

from peers.machine.accelerator import cpu
from peers.training.inner_optimizer import inner_optimizer
from peers.training.lean import stepping
from peers.training.lean.moments import block_size
from peers.training.lean.rounding import Noise, write_bfloat16
from peers.training.lean.stepping import GradientSums
from peers.training.lean.weights import make_lean
from swarm.charter.manifest import Training
from swarm.vector import corrected
from tests.unit.peers.training.lean.small_models import distance, made, step_randomly, training_with, weights_of

MIXTURE = {"model_type": "mixtral", "num_local_experts": 3}


@pytest.mark.parametrize(
    ("training", "config"),
    [
        (Training(), {}),
        (training_with("adamw"), {"tie_word_embeddings": True}),
        (training_with("adamw", inner_lr=3e-5), {}),
        (training_with("muon"), {}),
        (training_with("muon", inner_lr=3e-5), MIXTURE),
    ],
)
def test_lean_steps_track_float32_steps(
    training: Training, config: dict[str, object], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stepping, "CPU_ELEMENTS", 3000)
    moved: list[Tensor] = []
    for form in ("lean", "full"):
        model, inner = made(form, training, **config)
        before = weights_of(model)
        for seed in range(12):
            step_randomly(model, inner, seed)
        moved.append(weights_of(model) - before)
    assert distance(*moved) < 0.03


@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
def test_no_bit_of_a_weight_moves_at_a_rate_of_zero(optimizer: str) -> None:
    model, inner = made("lean", training_with(optimizer))
    before = weights_of(model)
    for group in inner.param_groups:
        group["lr"] = 0.0
    for seed in range(3):
        step_randomly(model, inner, seed)
    assert torch.equal(weights_of(model).view(torch.int32), before.view(torch.int32))


@pytest.mark.parametrize(("optimizer", "most"), [("adamw", 7.1), ("muon", 6.3)])
def test_bytes_per_parameter_stay_within_the_bound(optimizer: str, most: float) -> None:
    model, inner = made("lean", training_with(optimizer), hidden_size=256, intermediate_size=512)
    states = (each for state in inner.state.values() for each in state.values())
    held = [*model.parameters(), *model.parameters(), *map(corrected.correction_of, model.parameters()), *states]
    assert sum(each.nbytes for each in held if isinstance(each, Tensor)) < most * model.num_parameters()


def moved_by(gradient: Callable[[int], Tensor], steps: int, training: Training, start: float) -> list[Tensor]:
    """The change of one matrix: lean, and in float64."""
    moved: list[Tensor] = []
    for is_lean in (True, False):
        layer = nn.Linear(256, 16, bias=False)
        nn.init.constant_(layer.weight, start)
        make_lean(layer, "cpu") if is_lean else layer.double()
        inner = inner_optimizer(layer, training, device=cpu())
        before = weights_of(layer)
        torch.manual_seed(0)
        for step in range(steps):
            layer.weight.grad = gradient(step).bfloat16().to(layer.weight)
            inner.step()
        moved.append((weights_of(layer) - before).float().view(16, 256))
    return moved


def test_weight_decay_below_the_last_bit_is_kept_on_average() -> None:
    training = Training(inner_lr=3e-5, inner_weight_decay=0.1)
    ours, right = moved_by(lambda _: torch.zeros(16, 256), 50, training, 0.02)
    assert float(ours.mean()) == pytest.approx(float(right.mean()), rel=0.03)


def test_small_gradients_beside_large_ones_get_steps_of_the_right_size() -> None:
    """Columns span four orders of magnitude, and rows six more, as those of rare and frequent words."""
    sizes = torch.logspace(3, -3, 16)[:, None] * torch.logspace(0, -4, 256)
    ours, right = moved_by(lambda _: sizes * (torch.randn(16, 256) + 0.3), 60, Training(), 0.02)
    assert distance(ours[:, :128], right[:, :128]) < 0.08
    assert distance(ours[-1], right[-1]) < 0.25
    assert distance(ours[:, -32:], right[:, -32:]) < 0.35
    assert ours.abs().max() < 1.3 * right.abs().max()


def test_weight_stops_moving_after_its_gradient_becomes_zero() -> None:
    def gradient(step: int) -> Tensor:
        return torch.randn(16, 256) * (torch.arange(256) < (256 if step < 10 else 128))

    early, late = (moved_by(gradient, steps, Training(inner_weight_decay=0.0), 0.02)[0] for steps in (130, 180))
    rates = (late - early).abs() / Training().inner_lr
    assert rates[:, 128:].max() < 0.02
    assert rates[:, :128].mean() > 1


@pytest.mark.parametrize(("row", "block"), [(2048, 256), (576, 192), (4, 4), (257, 257), (2 * 131, 131)])
def test_a_block_lies_inside_one_row(row: int, block: int) -> None:
    assert block_size(torch.empty(3, row)) == block


def test_a_long_sum_of_gradients_keeps_growing() -> None:
    parameter = nn.Parameter(torch.zeros(4096, dtype=torch.bfloat16))
    sums = GradientSums(cpu())
    plain = torch.zeros(1, dtype=torch.bfloat16)
    for terms in range(600):
        with sums.adding([parameter], terms):
            parameter.sum().backward()
        plain += 1
    assert parameter.grad is not None
    assert float(plain) == 256
    assert float(parameter.grad.float().mean()) == pytest.approx(600, rel=0.01)


def test_rounding_preserves_nan_and_infinity() -> None:
    all_bits = torch.tensor([0x7FFFFFFF], dtype=torch.int32).view(torch.float32)  # CUDA's NaN
    values = torch.cat([all_bits, torch.tensor([torch.inf, -torch.inf, 0.0])]).repeat(64)
    rounded = torch.empty(256, dtype=torch.bfloat16)
    write_bfloat16(rounded, values.clone(), Noise("cpu").like(values, (1,)))
    torch.testing.assert_close(rounded.float(), values, rtol=0, atol=0, equal_nan=True)
