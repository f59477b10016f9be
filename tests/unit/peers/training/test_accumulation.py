"""Gradients in micro-batches, and running out of memory, on a device that has room for a given number of sequences."""

import pytest
import torch
from torch import Tensor, nn
from torch._inductor.exc import InductorError

from peers.machine.accelerator import Device, Precision
from peers.machine.device import is_out_of_memory
from peers.training.accumulation import Accumulator
from peers.training.attempts import require
from swarm.diloco.ranks import ALONE
from swarm.errors import DeviceError

CPU = Device("cpu", "a small machine", 2**30, ("fp32", "bf16"))
TOKENS_BL = torch.arange(40).reshape(8, 5) % 7


class Small:
    """A loss that needs memory for every sequence, on a device with room for `room` of them."""

    def __init__(self, room: int, *, where: str = "forward", error: type[Exception] = torch.OutOfMemoryError) -> None:
        self.room = room
        self.tried: list[int] = []
        self._where = where
        self._error = error

    def __call__(self, model: nn.Module, tokens_bL: Tensor) -> Tensor:
        self.tried.append(len(tokens_bL))
        if len(tokens_bL) > self.room and self._where == "forward":
            raise self._error("out of memory. Tried to allocate 20.00 MiB\nand more lines")
        losses_b = model(nn.functional.one_hot(tokens_bL, 7).float().flatten(1)).square().mean(1)
        if len(tokens_bL) > self.room:
            losses_b.register_hook(self._fail)
        return losses_b.mean()

    def _fail(self, gradient: Tensor) -> None:
        raise self._error("out of memory on the way back")


def model() -> nn.Module:
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(35, 6), nn.Tanh(), nn.Linear(6, 3))


def gradients(of: nn.Module) -> list[Tensor]:
    return [parameter.grad.clone() for parameter in of.parameters() if parameter.grad is not None]


def whole() -> tuple[float, list[Tensor]]:
    one = model()
    loss = Small(8)(one, TOKENS_BL)
    loss.backward()
    return float(loss.detach()), gradients(one)


@pytest.mark.parametrize("where", ["forward", "backward"])
@pytest.mark.parametrize(("room", "tried", "micro_batch"), [(8, [8], 8), (3, [8, 4, 2, 2, 2, 2], 2), (1, None, 1)])
def test_a_micro_batch_that_does_not_fit_is_halved_and_the_gradient_is_that_of_the_whole_batch(
    where: str, room: int, tried: list[int] | None, micro_batch: int
) -> None:
    small = Small(room, where=where)
    changes = []
    one = model()
    accumulator = Accumulator(one, small, CPU, 8, lambda *change: changes.append(change))
    loss = accumulator.backward(TOKENS_BL)
    expected, expected_gradients = whole()
    assert loss == pytest.approx(expected, rel=1e-5)
    for found, right in zip(gradients(one), expected_gradients, strict=True):
        torch.testing.assert_close(found, right, rtol=1e-5, atol=1e-7)
    assert accumulator.micro_batch == micro_batch
    assert tried is None or small.tried == tried
    assert [size for size, _ in changes] == ([] if micro_batch == 8 else [micro_batch])
    assert all("out of memory with" in reason and "\n" not in reason for _, reason in changes)
    small.tried.clear()
    accumulator.backward(TOKENS_BL)
    assert set(small.tried) == {micro_batch}  # the smaller size is kept


def test_gradients_of_the_previous_batch_are_cleared() -> None:
    one = model()
    accumulator = Accumulator(one, Small(8), CPU, 3, lambda *_: None)
    accumulator.backward(TOKENS_BL.flip(1))
    accumulator.backward(TOKENS_BL)
    for found, right in zip(gradients(one), whole()[1], strict=True):
        torch.testing.assert_close(found, right, rtol=1e-5, atol=1e-7)


def test_a_batch_that_does_not_divide_weighs_every_sequence_alike() -> None:
    one = model()
    assert Accumulator(one, Small(8), CPU, 3, lambda *_: None).backward(TOKENS_BL) == pytest.approx(whole()[0])


def test_clear_error_if_not_even_one_sequence_fits() -> None:
    with pytest.raises(DeviceError, match="one sequence of 4 tokens does not fit into the memory of a small machine"):
        Accumulator(model(), Small(0), CPU, 8, lambda *_: None).backward(TOKENS_BL)


def test_other_errors_are_not_taken_for_a_lack_of_memory() -> None:
    with pytest.raises(RuntimeError, match="out of memory on"):
        Accumulator(model(), Small(1, where="backward", error=RuntimeError), CPU, 8, lambda *_: None).backward(
            TOKENS_BL
        )


def test_out_of_memory_errors_are_recognised() -> None:
    assert is_out_of_memory(InductorError(torch.OutOfMemoryError("CUDA out of memory."), None))
    assert not is_out_of_memory(InductorError(RuntimeError("no compiler"), None))
    assert is_out_of_memory(torch.OutOfMemoryError("CUDA out of memory."))
    assert is_out_of_memory(MemoryError())
    with pytest.raises(RuntimeError) as caught:
        torch.empty(2**50)  # no machine has a PiB
    assert is_out_of_memory(caught.value)
    assert not is_out_of_memory(RuntimeError("shapes do not match"))


@pytest.mark.parametrize(
    "words",
    [
        "CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`",
        "CUDA error: out of memory\nCUDA kernel errors might be asynchronously reported",
        "cuDNN error: CUDNN_STATUS_ALLOC_FAILED",
        "MPS backend out of memory (MPS allocated: 17.9 GiB, other allocations: 384 KiB, max allowed: 18.1 GiB)",
    ],
)
def test_plain_out_of_memory_errors_from_driver_libraries_are_recognised(words: str) -> None:
    assert is_out_of_memory(RuntimeError(words))
    sentence = "the model does not fit into the memory of a small machine"

    def fail(text: str) -> None:
        raise RuntimeError(text)

    with pytest.raises(DeviceError, match=sentence) as caught:
        require("the model", lambda: fail(words), CPU, ALONE)
    assert "\n" not in str(caught.value)
    with pytest.raises(RuntimeError, match="shapes"):
        require("the model", lambda: fail("shapes do not match"), CPU, ALONE)


@pytest.mark.parametrize("precision", ["bf16", "fp16"])
def test_lower_precisions_compute_nearly_the_same_and_leave_float32_gradients(precision: Precision) -> None:
    one = model()
    accumulator = Accumulator(one, Small(8), CPU, 2, lambda *_: None, precision)
    loss = accumulator.backward(TOKENS_BL)
    assert loss == pytest.approx(whole()[0], rel=0.05)
    assert accumulator.scaler.is_enabled() == (precision == "fp16")
    sgd = torch.optim.SGD(one.parameters(), lr=0.0)
    for _ in range(10):  # a scale that overflows is lowered step by step
        accumulator.backward(TOKENS_BL)
        accumulator.scaler.step(sgd)  # takes the scaling out again
        accumulator.scaler.update()
    for found, right in zip(gradients(one), whole()[1], strict=True):
        assert found.dtype == torch.float32
        torch.testing.assert_close(found, right, rtol=0.1, atol=0.02)
