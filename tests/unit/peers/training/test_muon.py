"""Tapestry's Muon optimizer steps like torch's, in every dtype, and stays within its declared scratch memory.

Muon *orthogonalises* each matrix's momentum by a few Newton-Schulz iterations. Unlike torch's, ours can do that in any
dtype, and for many matrices of one shape at once.
"""

from collections.abc import Sequence

import pytest
import torch
from torch import Tensor, nn
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.distributed._tools.mem_tracker import MemTracker

from peers.training.muon import Muon, normalise, orthogonalise, scratch_bytes
from tests.unit.peers.models.operations import OperationRecorder

SHAPES = [(32, 32), (32, 32), (96, 32), (32, 96), (32, 40), (4, 32)]
"""Among them are fused queries, keys and values, and the same transposed, as GPT-2 stores them."""
DTYPES = [torch.float32, torch.bfloat16, torch.float16]
LR = 0.01
WEIGHT_DECAY = 0.1


def make_matrices(shapes: Sequence[tuple[int, ...]]) -> list[nn.Parameter]:
    """Return random parameters, the same ones in each call."""
    generator = torch.Generator().manual_seed(0)
    return [nn.Parameter(0.02 * torch.randn(shape, generator=generator)) for shape in shapes]


def our_muon(parameters: list[nn.Parameter], dtype: torch.dtype = torch.float32) -> Muon:
    return Muon(parameters, lr=LR, weight_decay=WEIGHT_DECAY, dtype=dtype)


def torchs_muon(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.Muon(parameters, lr=LR, weight_decay=WEIGHT_DECAY, momentum=0.95, adjust_lr_fn="match_rms_adamw")


def step_randomly(optimizer: torch.optim.Optimizer, steps: int, gradient_scale: float = 1.0) -> None:
    """Make steps with random gradients, the same ones in each call."""
    for seed in range(steps):
        generator = torch.Generator().manual_seed(seed)
        for parameter in optimizer.param_groups[0]["params"]:
            parameter.grad = gradient_scale * torch.randn(parameter.shape, generator=generator)
        optimizer.step()


@pytest.mark.parametrize("gradient_scale", [1e-6, 1e5], ids=["too small for fp16", "too large for fp16"])
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_steps_match_torchs_muon(dtype: torch.dtype, gradient_scale: float) -> None:
    """They match only up to the rounding of torch's Muon, which always multiplies in bfloat16."""
    ours = make_matrices(SHAPES)
    torchs = make_matrices(SHAPES)

    step_randomly(our_muon(ours, dtype), steps=5, gradient_scale=gradient_scale)
    step_randomly(torchs_muon(torchs), steps=5, gradient_scale=gradient_scale)

    for actual, expected, initial in zip(ours, torchs, make_matrices(SHAPES), strict=True):
        assert (actual - expected).norm() < 0.05 * (expected - initial).norm()


def test_float32_steps_match_torchs_muon_without_its_rounding(monkeypatch: pytest.MonkeyPatch) -> None:
    # Torch 2.13 rounds with `tensor.bfloat16()`, and 2.16 with `tensor.to(torch.bfloat16)`.
    monkeypatch.setattr(Tensor, "bfloat16", Tensor.clone)
    monkeypatch.setattr(torch, "bfloat16", torch.float32)
    ours = make_matrices(SHAPES)
    torchs = make_matrices(SHAPES)

    step_randomly(our_muon(ours), steps=5)
    step_randomly(torchs_muon(torchs), steps=5)

    torch.testing.assert_close(ours, torchs, atol=1e-6, rtol=0)


def test_experts_step_one_by_one_and_idle_ones_only_decay() -> None:
    """Three experts' matrices are stacked in one parameter. The second has no gradient, and the third a large one."""
    (stacked,) = make_matrices([(3, 24, 8)])
    initial = stacked.detach().clone()
    stacked.grad = torch.randn(3, 24, 8) * torch.tensor([1.0, 0.0, 100.0]).view(3, 1, 1)
    separate = [nn.Parameter(matrix.clone()) for matrix in initial]
    for expert, gradient in zip(separate, stacked.grad, strict=True):
        expert.grad = gradient

    our_muon([stacked]).step()
    for expert in separate:
        our_muon([expert]).step()

    torch.testing.assert_close(stacked, torch.stack(separate))
    torch.testing.assert_close(stacked[1], initial[1] * (1 - LR * WEIGHT_DECAY))


def test_a_parameter_without_a_gradient_stays_as_it_is() -> None:
    used, unused = make_matrices(SHAPES[:2])
    initial_used, initial_unused = make_matrices(SHAPES[:2])
    muon = our_muon([used, unused])

    muon.step()  # without any gradient
    used.grad = torch.ones_like(used)
    muon.step()

    assert not torch.equal(used, initial_used)
    assert torch.equal(unused, initial_unused)
    assert unused not in muon.state


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_singular_values_stay_bounded_whatever_the_spectrum(dtype: torch.dtype) -> None:
    """Above 1.27, the iteration would diverge."""
    # Build 200 matrices from random singular vectors, with singular values that fall off gently or very steeply.
    count = 200
    generator = torch.Generator().manual_seed(0)
    left = torch.linalg.qr(torch.randn(count, 32, 32, generator=generator)).Q
    right = torch.linalg.qr(torch.randn(count, 64, 32, generator=generator)).Q
    uniform_values = torch.rand(count, 1, 32, generator=generator)
    steepness = 120 * torch.rand(count, 1, 1, generator=generator) ** 2
    matrices = (left * uniform_values**steepness) @ right.mT

    orthogonalised = orthogonalise(normalise(matrices, dtype))

    largest_singular_values = torch.linalg.matrix_norm(orthogonalised.float(), ord=2)
    assert largest_singular_values.max() < 1.25


@pytest.mark.parametrize("copies", [1, 32])
def test_equal_shapes_share_their_products(copies: int) -> None:
    """A step takes the same 17 batched products however many matrices there are, also if half are transposed."""
    muon = our_muon(make_matrices([(32, 64), (64, 32)] * copies))

    with OperationRecorder() as recorder:
        step_randomly(muon, steps=1)

    assert sum("bmm" in result.operation for result in recorder.results) == 17


@pytest.mark.parametrize(
    "shapes",
    [[(2048, 2048)] * 3, [(5632, 2048), (2048, 3100)], [(256, 390)] * 43],
    ids=["large squares", "tall and wide", "many small"],
)
def test_scratch_memory_is_bounded(shapes: list[tuple[int, ...]]) -> None:
    with FakeTensorMode():
        parameters = [nn.Parameter(torch.empty(shape)) for shape in shapes]
        muon = our_muon(parameters)
        for parameter in parameters:
            parameter.grad = torch.empty_like(parameter)
        muon.step()  # allocates the momentum

        tracker = MemTracker()
        tracker.track_external(*parameters, *(parameter.grad for parameter in parameters), muon)
        with tracker:
            muon.step()

    lasting_bytes = tracker.get_tracker_snapshot("current")[torch.device("cpu")]["Total"]
    peak_bytes = tracker.get_tracker_snapshot("peak")[torch.device("cpu")]["Total"]
    declared_bytes = scratch_bytes(muon)
    assert declared_bytes / 2 < peak_bytes - lasting_bytes <= declared_bytes
    # That is at most six float32 copies of the largest matrix, or of a stack of small ones.
    assert declared_bytes <= 6 * 4 * max(2**21, parameters[0].numel())
