"""Our Muon compared with torch's, in every dtype, and within its scratch memory."""

import pytest
import torch
from torch import Tensor, nn
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.distributed._tools.mem_tracker import MemTracker

from peers.training.muon import Muon, normalise, orthogonalise, scratch_bytes
from tests.unit.peers.models.operations import OperationRecorder

SHAPES = [(32, 32), (32, 32), (96, 32), (32, 96), (32, 40), (4, 32)]
"""Among them a fused qkv, and the same as GPT-2's Conv1D stores it."""
TYPES = [torch.float32, torch.bfloat16, torch.float16]


def matrices(shapes: list[tuple[int, ...]]) -> list[nn.Parameter]:
    random = torch.Generator().manual_seed(0)
    return [nn.Parameter(0.02 * torch.randn(shape, generator=random)) for shape in shapes]


def step(optimizer: torch.optim.Optimizer, number: int, size: float = 1.0) -> None:
    random = torch.Generator().manual_seed(number)
    for each in optimizer.param_groups[0]["params"]:
        each.grad = size * torch.randn(each.shape, generator=random)
    optimizer.step()


def torchs(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.Muon(parameters, lr=0.01, weight_decay=0.1, momentum=0.95, adjust_lr_fn="match_rms_adamw")


@pytest.mark.parametrize("size", [1e-6, 1e5])
@pytest.mark.parametrize("dtype", TYPES, ids=str)
def test_steps_match_torchs_muon(dtype: torch.dtype, size: float) -> None:
    """Up to the rounding of torch's bf16, also with gradients that fp16 cannot hold."""
    ours = matrices(SHAPES)
    theirs = matrices(SHAPES)
    for optimizer in (Muon(ours, lr=0.01, weight_decay=0.1, dtype=dtype), torchs(theirs)):
        for number in range(5):
            step(optimizer, number, size)
    for one, other, before in zip(ours, theirs, matrices(SHAPES), strict=True):
        assert (one - other).norm() < 0.05 * (other - before).norm()


def test_float32_steps_match_torchs_muon_without_its_rounding(monkeypatch: pytest.MonkeyPatch) -> None:
    # Torch 2.13 rounds with `tensor.bfloat16()`, and 2.16 with `tensor.to(torch.bfloat16)`.
    monkeypatch.setattr(Tensor, "bfloat16", Tensor.clone)
    monkeypatch.setattr(torch, "bfloat16", torch.float32)
    ours = matrices(SHAPES)
    theirs = matrices(SHAPES)
    for optimizer in (Muon(ours, lr=0.01, weight_decay=0.1, dtype=torch.float32), torchs(theirs)):
        for number in range(5):
            step(optimizer, number)
    torch.testing.assert_close(ours, theirs, atol=1e-6, rtol=0)


def test_experts_step_one_by_one_and_idle_ones_only_decay() -> None:
    (experts,) = matrices([(3, 24, 8)])
    before = experts.detach().clone()
    singles = [nn.Parameter(each.clone()) for each in before]
    experts.grad = torch.randn(3, 24, 8) * torch.tensor([1.0, 0.0, 100.0]).view(3, 1, 1)
    for single, gradient in zip(singles, experts.grad, strict=True):
        single.grad = gradient
    for parameters in ([experts], *([each] for each in singles)):
        Muon(parameters, lr=0.01, weight_decay=0.1, dtype=torch.float32).step()
    torch.testing.assert_close(experts, torch.stack(singles))
    torch.testing.assert_close(experts[1], before[1] * 0.999)


def test_a_parameter_without_a_gradient_stays_as_it_is() -> None:
    first, second = parameters = matrices(SHAPES[:2])
    muon = Muon(parameters, lr=0.01, weight_decay=0.1, dtype=torch.float32)
    muon.step()
    first.grad = torch.ones_like(first)
    muon.step()
    assert [torch.equal(*pair) for pair in zip(parameters, matrices(SHAPES[:2]), strict=True)] == [False, True]
    assert second not in muon.state


@pytest.mark.parametrize("dtype", TYPES, ids=str)
def test_singular_values_stay_bounded_whatever_the_spectrum(dtype: torch.dtype) -> None:
    """Above 1.27 the iteration would diverge."""
    random = torch.Generator().manual_seed(0)
    left, right = (torch.linalg.qr(torch.randn(200, rows, 32, generator=random))[0] for rows in (32, 64))
    spectra = torch.rand(200, 1, 32, generator=random) ** (120 * torch.rand(200, 1, 1, generator=random) ** 2)
    found = orthogonalise(normalise((left * spectra) @ right.mT, dtype))
    assert torch.linalg.matrix_norm(found.float(), 2).max() < 1.25


def test_equal_shapes_share_their_products() -> None:
    def products(copies: int) -> int:
        muon = Muon(matrices([(32, 64), (64, 32)] * copies), lr=0.01, weight_decay=0.1, dtype=torch.float32)
        with OperationRecorder() as seen:
            step(muon, 0)
        return sum("bmm" in name for name, _, _ in seen.made)

    assert products(32) == products(1) == 17


@pytest.mark.parametrize("shapes", [[(2048, 2048)] * 3, [(5632, 2048), (2048, 3100)], [(256, 390)] * 43])
def test_scratch_memory_is_bounded(shapes: list[tuple[int, ...]]) -> None:
    with FakeTensorMode():
        parameters = [nn.Parameter(torch.empty(shape)) for shape in shapes]
        muon = Muon(parameters, lr=0.01, weight_decay=0.1, dtype=torch.float32)
        for each in parameters:
            each.grad = torch.empty_like(each)
        muon.step()
        tracker = MemTracker()
        tracker.track_external(*parameters, *(each.grad for each in parameters), muon)
        with tracker:
            muon.step()
    held, peak = (tracker.get_tracker_snapshot(kind)[torch.device("cpu")]["Total"] for kind in ("current", "peak"))
    assert scratch_bytes(muon) / 2 < peak - held <= scratch_bytes(muon) <= 24 * max(2**21, parameters[0].numel())
