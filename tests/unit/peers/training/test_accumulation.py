"""The `Accumulator` sums a batch's gradients over *micro-batches*, which it halves whenever memory runs out.

Memory is simulated by a loss that fails if it gets too many sequences at once.
"""

from collections.abc import Callable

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

CPU = Device("cpu", "a small machine", memory_bytes=2**30, precisions=("fp32", "bf16"))
BATCH_SIZE = 8
VOCABULARY = 7
TOKENS_BL = torch.arange(BATCH_SIZE * 5).reshape(BATCH_SIZE, 5) % VOCABULARY


class LimitedLoss:
    """A loss that raises `error` in the forward or the backward pass, if it gets more than `max_sequences`."""

    def __init__(
        self,
        max_sequences: int = BATCH_SIZE,
        *,
        failing_pass: str = "forward",
        error: type[Exception] = torch.OutOfMemoryError,
    ) -> None:
        self._max_sequences = max_sequences
        self._failing_pass = failing_pass
        self._error = error
        self.tried_sizes: list[int] = []

    def __call__(self, model: nn.Module, tokens_bL: Tensor) -> Tensor:
        self.tried_sizes.append(len(tokens_bL))
        is_too_large = len(tokens_bL) > self._max_sequences
        if is_too_large and self._failing_pass == "forward":
            raise self._error("out of memory. Tried to allocate 20.00 MiB\nand more lines")

        inputs = nn.functional.one_hot(tokens_bL, VOCABULARY).float().flatten(1)
        losses_b = model(inputs).square().mean(1)
        if is_too_large:
            losses_b.register_hook(self._fail_in_backward_pass)
        return losses_b.mean()

    def _fail_in_backward_pass(self, gradient: Tensor) -> None:
        raise self._error("out of memory on the way back")


def make_model() -> nn.Module:
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(5 * VOCABULARY, 6), nn.Tanh(), nn.Linear(6, 3))


def make_accumulator(
    model: nn.Module,
    loss: LimitedLoss,
    micro_batch: int = BATCH_SIZE,
    on_change: Callable[[int, str], None] = lambda size, reason: None,
    precision: Precision | None = None,
) -> Accumulator:
    return Accumulator(model, loss, CPU, micro_batch, on_change, precision)


def whole_batch_loss() -> float:
    return LimitedLoss()(make_model(), TOKENS_BL).item()


def assert_has_whole_batch_gradients(model: nn.Module, rtol: float = 1e-5, atol: float = 1e-7) -> None:
    reference = make_model()
    LimitedLoss()(reference, TOKENS_BL).backward()
    for parameter, expected in zip(model.parameters(), reference.parameters(), strict=True):
        torch.testing.assert_close(parameter.grad, expected.grad, rtol=rtol, atol=atol)


@pytest.mark.parametrize("failing_pass", ["forward", "backward"])
@pytest.mark.parametrize(
    ("max_sequences", "tried_sizes", "reported_sizes"),
    [
        pytest.param(8, [8], [], id="everything fits"),
        pytest.param(3, [8, 4] + [2] * 4, [2], id="three fit"),
        pytest.param(1, [8, 4, 2] + [1] * 8, [1], id="one fits"),
    ],
)
def test_a_micro_batch_that_does_not_fit_is_halved_and_the_gradient_is_that_of_the_whole_batch(
    failing_pass: str, max_sequences: int, tried_sizes: list[int], reported_sizes: list[int]
) -> None:
    model = make_model()
    loss = LimitedLoss(max_sequences, failing_pass=failing_pass)
    reports: list[tuple[int, str]] = []
    accumulator = make_accumulator(model, loss, on_change=lambda size, reason: reports.append((size, reason)))
    fitting_size = tried_sizes[-1]

    batch_loss = accumulator.backward(TOKENS_BL)

    assert batch_loss == pytest.approx(whole_batch_loss(), rel=1e-5)
    assert_has_whole_batch_gradients(model)
    assert loss.tried_sizes == tried_sizes
    assert accumulator.micro_batch == fitting_size

    # Only the final size is reported, in one line.
    assert [size for size, _ in reports] == reported_sizes
    for _, reason in reports:
        assert "out of memory with" in reason
        assert "\n" not in reason

    # The next batch begins with that size.
    loss.tried_sizes.clear()
    accumulator.backward(TOKENS_BL)
    assert set(loss.tried_sizes) == {fitting_size}


def test_gradients_of_the_previous_batch_are_cleared() -> None:
    model = make_model()
    accumulator = make_accumulator(model, LimitedLoss(), micro_batch=3)
    accumulator.backward(TOKENS_BL.flip(1))

    accumulator.backward(TOKENS_BL)

    assert_has_whole_batch_gradients(model)


def test_a_batch_that_does_not_divide_weighs_every_sequence_alike() -> None:
    accumulator = make_accumulator(make_model(), LimitedLoss(), micro_batch=3)

    assert accumulator.backward(TOKENS_BL) == pytest.approx(whole_batch_loss())


def test_clear_error_if_not_even_one_sequence_fits() -> None:
    accumulator = make_accumulator(make_model(), LimitedLoss(max_sequences=0))

    with pytest.raises(DeviceError, match="one sequence of 4 tokens does not fit into the memory of a small machine"):
        accumulator.backward(TOKENS_BL)


def test_other_errors_are_not_taken_for_a_lack_of_memory() -> None:
    loss = LimitedLoss(max_sequences=1, failing_pass="backward", error=RuntimeError)

    with pytest.raises(RuntimeError, match="out of memory on"):
        make_accumulator(make_model(), loss).backward(TOKENS_BL)


def test_out_of_memory_errors_are_recognised() -> None:
    assert is_out_of_memory(torch.OutOfMemoryError("CUDA out of memory."))
    assert is_out_of_memory(MemoryError())
    assert not is_out_of_memory(RuntimeError("shapes do not match"))


def test_errors_that_the_compiler_wraps_are_judged_by_their_cause() -> None:
    assert is_out_of_memory(InductorError(torch.OutOfMemoryError("CUDA out of memory."), None))
    assert not is_out_of_memory(InductorError(RuntimeError("no compiler"), None))


def test_failed_allocation_on_the_cpu_is_recognised() -> None:
    with pytest.raises(RuntimeError) as raised:
        torch.empty(2**50)  # no machine has petabytes

    assert is_out_of_memory(raised.value)


def allocate_model_with_error(text: str) -> None:
    """Let work that has no smaller alternative fail with this text."""

    def fail() -> None:
        raise RuntimeError(text)

    require("the model", fail, CPU, ALONE)


@pytest.mark.parametrize(
    "text",
    [
        "CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`",
        "CUDA error: out of memory\nCUDA kernel errors might be asynchronously reported",
        "cuDNN error: CUDNN_STATUS_ALLOC_FAILED",
        "DefaultCPUAllocator: not enough memory: you tried to allocate 101094129664 bytes.",  # on Windows
        "MPS backend out of memory (MPS allocated: 17.9 GiB, other allocations: 384 KiB, max allowed: 18.1 GiB)",
    ],
)
def test_plain_out_of_memory_errors_from_driver_libraries_are_recognised(text: str) -> None:
    assert is_out_of_memory(RuntimeError(text))

    with pytest.raises(DeviceError, match="the model does not fit into the memory of a small machine") as raised:
        allocate_model_with_error(text)
    assert "\n" not in str(raised.value)


def test_other_errors_of_required_work_are_passed_on() -> None:
    with pytest.raises(RuntimeError, match="shapes"):
        allocate_model_with_error("shapes do not match")


@pytest.mark.parametrize("precision", ["bf16", "fp16"])
def test_lower_precisions_compute_nearly_the_same_and_leave_float32_gradients(precision: Precision) -> None:
    model = make_model()
    accumulator = make_accumulator(model, LimitedLoss(), micro_batch=2, precision=precision)
    assert accumulator.backward(TOKENS_BL) == pytest.approx(whole_batch_loss(), rel=0.05)
    assert accumulator.scaler.is_enabled() == (precision == "fp16")

    # Steps at a rate of zero let the scaler lower a scale that overflows, and take it out of the gradients again.
    sgd = torch.optim.SGD(model.parameters(), lr=0.0)
    for _ in range(10):
        accumulator.backward(TOKENS_BL)
        accumulator.scaler.step(sgd)
        accumulator.scaler.update()

    assert {parameter.grad.dtype for parameter in model.parameters()} == {torch.float32}
    assert_has_whole_batch_gradients(model, rtol=0.1, atol=0.02)
