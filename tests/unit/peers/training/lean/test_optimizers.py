"""The lean optimizers follow torch's AdamW and our Muon in float32, given the same gradients.

The *lean* memory mode holds each matrix in bfloat16 with a *correction* of eight more bits, and the optimizer's moments
in *blocks* of 8-bit values that share a scale. It rounds stochastically, so that tiny changes still count on average.
"""

from collections.abc import Callable
from typing import NamedTuple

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
from tests.unit.peers.models.operations import relative_error
from tests.unit.peers.training.lean.small_models import build_with_optimizer, make_training, read_weights

ROWS = 16
COLUMNS = 256
HALF = COLUMNS // 2


@pytest.mark.parametrize(
    ("training", "config"),
    [
        pytest.param(Training(), {}, id="default settings"),
        pytest.param(make_training("adamw"), {"tie_word_embeddings": True}, id="adamw with tied embeddings"),
        pytest.param(make_training("adamw", inner_lr=3e-5), {}, id="adamw at a low rate"),
        pytest.param(make_training("muon"), {}, id="muon"),
        pytest.param(
            make_training("muon", inner_lr=3e-5),
            {"model_type": "mixtral", "num_local_experts": 3},
            id="muon at a low rate with experts",
        ),
    ],
)
def test_lean_steps_track_float32_steps(
    training: Training, config: dict[str, object], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stepping, "CPU_ELEMENTS", 3000)  # so that large matrices are stepped in several pieces

    def change_in_twelve_steps(form: str) -> Tensor:
        trainee = build_with_optimizer(form, training, **config)
        weights_before = read_weights(trainee.model)
        for seed in range(12):
            trainee.step_randomly(seed)
        return read_weights(trainee.model) - weights_before

    assert relative_error(change_in_twelve_steps("lean"), change_in_twelve_steps("full")) < 0.03


@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
def test_no_bit_of_a_weight_moves_at_a_rate_of_zero(optimizer: str) -> None:
    lean = build_with_optimizer("lean", make_training(optimizer))
    bits_before = read_weights(lean.model).view(torch.int32)
    lean.set_learning_rate(0.0)

    for seed in range(3):
        lean.step_randomly(seed)

    assert torch.equal(read_weights(lean.model).view(torch.int32), bits_before)


@pytest.mark.parametrize(("optimizer_name", "max_bytes"), [("adamw", 7.1), ("muon", 6.3)])
def test_bytes_per_parameter_stay_within_the_bound(optimizer_name: str, max_bytes: float) -> None:
    """A weight has three bytes, its gradient two, and each moment one. AdamW has two moments, and Muon one."""
    training = make_training(optimizer_name)
    model, optimizer = build_with_optimizer("lean", training, hidden_size=256, intermediate_size=512)

    total_bytes = 0
    for parameter in model.parameters():
        gradient_bytes = parameter.nbytes
        extras = [corrected.correction_of(parameter), *optimizer.state[parameter].values()]
        total_bytes += parameter.nbytes + gradient_bytes
        total_bytes += sum(extra.nbytes for extra in extras if isinstance(extra, Tensor))

    assert total_bytes / model.num_parameters() < max_bytes


class MatrixChange(NamedTuple):
    lean: Tensor
    float64: Tensor


def train_one_matrix(gradient_at: Callable[[int], Tensor], steps: int, training: Training) -> MatrixChange:
    """Step a constant matrix with the given gradients, in lean mode and in float64, and return both changes."""

    def change_of_matrix(*, is_lean: bool) -> Tensor:
        layer = nn.Linear(COLUMNS, ROWS, bias=False)
        nn.init.constant_(layer.weight, 0.02)
        if is_lean:
            make_lean(layer, "cpu")
        else:
            layer.double()
        optimizer = inner_optimizer(layer, training, device=cpu())
        weights_before = read_weights(layer)

        torch.manual_seed(0)
        for step in range(steps):
            layer.weight.grad = gradient_at(step).bfloat16().to(layer.weight)
            optimizer.step()
        return (read_weights(layer) - weights_before).float().view(ROWS, COLUMNS)

    return MatrixChange(lean=change_of_matrix(is_lean=True), float64=change_of_matrix(is_lean=False))


def test_weight_decay_below_the_last_bit_is_kept_on_average() -> None:
    training = Training(inner_lr=3e-5, inner_weight_decay=0.1)

    change = train_one_matrix(lambda _: torch.zeros(ROWS, COLUMNS), steps=50, training=training)

    assert float(change.lean.mean()) == pytest.approx(float(change.float64.mean()), rel=0.03)


def test_small_gradients_beside_large_ones_get_steps_of_the_right_size() -> None:
    """The gradients shrink by four orders of magnitude along a row, and by six down a column, as for rare words."""
    magnitudes = torch.logspace(3, -3, ROWS)[:, None] * torch.logspace(0, -4, COLUMNS)

    def gradient_at(step: int) -> Tensor:
        return magnitudes * (torch.randn(ROWS, COLUMNS) + 0.3)

    lean, exact = train_one_matrix(gradient_at, steps=60, training=Training())

    # The error is small for the larger gradients, and moderate in the smallest row and the smallest columns.
    assert relative_error(lean[:, :HALF], exact[:, :HALF]) < 0.08
    assert relative_error(lean[-1], exact[-1]) < 0.25
    assert relative_error(lean[:, -32:], exact[:, -32:]) < 0.35
    assert lean.abs().max() < 1.3 * exact.abs().max()


def test_weight_stops_moving_after_its_gradient_becomes_zero() -> None:
    """Its 8-bit momentum has to decay to zero, although its block also holds weights that keep moving."""
    training = Training(inner_weight_decay=0.0)

    def gradient_at(step: int) -> Tensor:
        gradient = torch.randn(ROWS, COLUMNS)
        if step >= 10:
            gradient[:, HALF:] = 0
        return gradient

    early = train_one_matrix(gradient_at, steps=130, training=training).lean
    late = train_one_matrix(gradient_at, steps=180, training=training).lean

    # This is how far each weight moves in the last 50 steps, in units of the learning rate.
    late_movement = (late - early).abs() / training.inner_lr
    assert late_movement[:, HALF:].max() < 0.02
    assert late_movement[:, :HALF].mean() > 1


@pytest.mark.parametrize(("row_length", "expected"), [(2048, 256), (576, 192), (4, 4), (257, 257), (2 * 131, 131)])
def test_a_block_lies_inside_one_row(row_length: int, expected: int) -> None:
    """Its size is the largest divisor of the row's length up to 256, or the whole row if there is no suitable one."""
    assert block_size(torch.empty(3, row_length)) == expected


def test_a_long_sum_of_gradients_keeps_growing() -> None:
    parameter = nn.Parameter(torch.zeros(4096, dtype=torch.bfloat16))
    sums = GradientSums(cpu())
    plain_sum = torch.zeros(1, dtype=torch.bfloat16)

    for earlier_terms in range(600):
        with sums.adding([parameter], earlier_terms):
            parameter.sum().backward()  # adds one to every element of the gradient
        plain_sum += 1

    assert float(plain_sum) == 256, "with ordinary rounding, a sum in bfloat16 stalls"
    assert parameter.grad is not None
    assert float(parameter.grad.float().mean()) == pytest.approx(600, rel=0.01)


def test_rounding_preserves_nan_and_infinity() -> None:
    # CUDA's NaN has all bits set but the sign, so adding random bits to it could overflow.
    cuda_nan = torch.tensor([0x7FFFFFFF], dtype=torch.int32).view(torch.float32)
    values = torch.cat([cuda_nan, torch.tensor([torch.inf, -torch.inf, 0.0])]).repeat(64)
    rounded = torch.empty(len(values), dtype=torch.bfloat16)

    write_bfloat16(rounded, values.clone(), Noise("cpu").like(values, (1,)))

    torch.testing.assert_close(rounded.float(), values, rtol=0, atol=0, equal_nan=True)
