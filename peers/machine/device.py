"""Starts the device that torch computes on, and keeps track of the memory that it shares with other programs.

All accelerators go through `torch.accelerator`, so CUDA, ROCm, MPS, XPU and out-of-tree backends share one code path.
A *precision* here is that of the forward and backward pass under torch's autocast. The memory mode decides that of the
weights and the optimizer state.

`python -m peers.machine.device CHOICE` starts the accelerator, and describes all its cards as one `Device`.
`peers.machine.discovery` runs this inside a trainer's sandbox.

TF32 stays off, because the cards that have it also have bf16, and it would round RoPE's angles and the clipping of
differential privacy.
"""

import gc
import platform
import re
import sys
import tempfile
from dataclasses import replace
from typing import Any

import msgspec
import torch

from peers.machine import wddm
from peers.machine.accelerator import Device, DeviceChoice, Precision, combine_devices, cpu
from peers.machine.contention import REPORT_PREFIX
from peers.machine.product_timing import find_slow_dtypes
from swarm.clock import pause_s
from swarm.errors import DeviceError
from swarm.node.lifecycle.spawn import write_cause
from swarm.platform import desktop

DTYPES: dict[Precision, torch.dtype] = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}

_MAX_CAUSE_CHARACTERS = 240
_AMD_WITH_BF16 = ("gfx908", "gfx90a", "gfx94", "gfx95", "gfx11", "gfx12")
"""The architectures with bf16, namely CDNA, and RDNA from its third generation on."""
_NOTICEABLE_SHARE = 1 / 32
"""Changes in a card's memory below this share are just the noise of a desktop."""
_LIBRARY_SHARE = 0.01
"""The share of a card's memory that stays free for cuBLAS and NCCL, which allocate outside torch."""
_REPORT_EVERY_S = 0.25
_COMPUTE_DEVICE = "compute_device"


class NoMemoryError(DeviceError):
    """Something does not fit into a device's memory, and there is no way left to make it smaller."""

    def __init__(self, what: str, device: Device, cause: str) -> None:
        other = "" if device.kind == "cpu" else " (--device cpu is one)"
        super().__init__(
            f"{what} does not fit into the memory of {device.name}: this run needs a smaller model or a larger "
            f"device{other} ({cause})"
        )
        self.what = what
        self.cause = cause


def main() -> None:
    """Start the accelerator that the argument names, or with `auto` this machine's own, and print it as JSON."""
    choice = sys.argv[1]
    if choice == "auto":
        accelerator = torch.accelerator.current_accelerator()
        choice = "cuda" if accelerator is None else accelerator.type

    # Several cards would need NCCL, which Windows lacks. CUDA counts the fastest card first.
    card_count = 1 if desktop.IS_WINDOWS else torch.accelerator.device_count()
    try:
        # Each card is started, because a build may have code for only some.
        cards = [_probe_even_if_full(choice, index) for index in range(max(1, card_count))]
    except DeviceError as error:
        write_cause(error)
        sys.exit(1)
    device = cpu() if choice == "cpu" else combine_devices(cards)
    print(msgspec.json.encode(device).decode())


def _probe_even_if_full(kind: str, index: int) -> Device:
    try:
        return probe(kind, index)
    except NoMemoryError:  # the driver works, and a trainer can wait for memory
        return _describe_card(kind, index)


def probe(choice: DeviceChoice = "auto", index: int | None = None) -> Device:
    """Start and return the one device that this process computes on. `auto` is the accelerator, if torch sees one.

    Args:
        index: the card to use from now on, if not the current one.

    Raises:
        NoMemoryError: the card is too full for the driver to start.
        DeviceError: torch sees no accelerator of the kind that was asked for, or it does not start.
    """
    if choice == "cpu" or (choice == "auto" and not torch.accelerator.is_available()):
        return cpu()
    accelerator = torch.accelerator.current_accelerator()
    if accelerator is None:
        raise DeviceError("torch is built for the CPU only")
    if choice not in ("auto", accelerator.type):
        raise DeviceError(f"torch is built for {accelerator.type}, not for {choice}")
    _compute_on(accelerator.type, index)
    card = _describe_card(accelerator.type, torch.accelerator.current_device_index())
    return _set_slow_precisions_aside(card)


def _compute_on(kind: str, index: int | None) -> None:
    """Multiply small matrices, to see whether the driver starts and has code for this device. Raises DeviceError."""
    try:
        if index:
            torch.accelerator.set_device_index(index)
        # Autograd's thread creates a cuBLAS handle of its own, which is best done while the card is still empty.
        with torch.enable_grad():
            ones_NN = torch.ones(8, 8, device=kind).requires_grad_()
            [gradient_NN] = torch.autograd.grad(ones_NN.mm(ones_NN).sum(), ones_NN)
            gradient_NN.sum().item()
    except (RuntimeError, AssertionError) as error:
        if is_out_of_memory(error):
            raise NoMemoryError("the driver", _describe_card(kind, index or 0), cause_of(error)) from None
        raise DeviceError(cause_of(error)) from None


def _set_slow_precisions_aside(card: Device) -> Device:
    """Time the half precisions of this process's card, and return the card as measured. Raises DeviceError."""
    half_dtypes = [DTYPES[precision] for precision in card.precisions if precision != "fp32"]
    try:
        slow_dtypes = find_slow_dtypes(card.kind, half_dtypes)
    except RuntimeError as error:
        if not is_out_of_memory(error):
            raise DeviceError(cause_of(error)) from None
        slow_dtypes = []  # a full card cannot be timed, so its own word counts
    _empty_cache()

    fast: list[Precision] = [precision for precision in card.precisions if DTYPES[precision] not in slow_dtypes]
    slow: list[Precision] = [precision for precision in card.precisions if DTYPES[precision] in slow_dtypes]
    return replace(card, precisions=tuple(fast), slow_precisions=tuple(slow))


def _describe_card(kind: str, index: int) -> Device:
    module: Any = torch.get_device_module(kind)
    name = module.get_device_name(index) if hasattr(module, "get_device_name") else f"{kind} {platform.machine()}"

    has_bf16, has_fp16 = _has_half_precisions(kind, index)
    precisions: list[Precision] = ["fp32"]
    if has_bf16:
        precisions.append("bf16")
    if has_fp16:
        precisions.append("fp16")

    free_bytes, total_bytes = memory_info(kind, index)
    card = Device(kind, name, total_bytes, tuple(precisions), free_bytes=free_bytes)
    if not _is_nvidia(kind):
        return card
    properties = module.get_device_properties(index)
    return replace(card, uuids=(str(properties.uuid),), is_integrated=_is_integrated(properties))


def _is_nvidia(kind: str) -> bool:
    return kind == "cuda" and not torch.version.hip


def _is_integrated(properties: Any) -> bool:
    return bool(getattr(properties, "is_integrated", False))


def _has_half_precisions(kind: str, index: int) -> tuple[bool, bool]:
    """Return whether a card computes bf16 and fp16 in hardware. Torch's own lists include types that it emulates."""
    match kind:
        case "cuda" if torch.version.hip:
            properties: Any = torch.cuda.get_device_properties(index)
            return properties.gcnArchName.startswith(_AMD_WITH_BF16), True
        case "cuda":  # tensor cores have fp16 from Volta on, and bf16 from Ampere on
            capability = torch.cuda.get_device_capability(index)
            return capability >= (8, 0), capability >= (7, 0)
        case "xpu":
            properties = torch.xpu.get_device_properties(index)
            return bool(getattr(properties, "has_bfloat16_conversions", False)), properties.has_fp16
        case "mps":  # fp16's loss scaling needs float64, which these GPUs lack
            return torch.backends.mps.is_macos_or_newer(14, 0), False
        case _:
            try:
                dtypes = torch.accelerator.get_device_capability(index)["supported_dtypes"]
            except RuntimeError:  # a backend need not implement this
                return False, False
            return torch.bfloat16 in dtypes, torch.float16 in dtypes


def memory_info(kind: str, index: int | None = None) -> tuple[int | None, int]:
    """Return the free bytes of a card, or None if they are unknown, and its total bytes.

    Args:
        index: the card; by default this process's current one.

    Raises:
        DeviceError: the backend reports neither figure.
    """
    if kind == "mps":  # it shares the host's memory
        return None, torch.mps.recommended_max_memory()
    try:
        free_bytes, total_bytes = torch.accelerator.get_memory_info(index)
    except RuntimeError as error:  # from Intel's integrated GPUs, and from a card that is too full for a context
        module: Any = torch.get_device_module(kind)
        if not hasattr(module, "get_device_properties"):
            raise DeviceError(f"the backend {kind} does not tell the size of its memory: {error}") from None
        free_bytes = 0 if is_out_of_memory(error) else None
        return free_bytes, module.get_device_properties(index).total_memory

    if not _is_nvidia(kind):
        return free_bytes, total_bytes
    properties: Any = torch.cuda.get_device_properties(index)
    if _is_integrated(properties):  # it shares the host's memory too, and CUDA would count the page cache as used
        return None, total_bytes
    wddm_free_bytes = wddm.free_bytes(str(properties.uuid))
    if wddm_free_bytes is not None:
        free_bytes = min(free_bytes, wddm_free_bytes)
    return free_bytes, total_bytes


def wait_for(device: Device) -> None:
    """Wait until the device has computed everything. An accelerator's calls return before their work is done."""
    if device.kind != "cpu":
        torch.accelerator.synchronize()


def peak_bytes(device: Device) -> int | None:
    """Return the peak memory of tensors on an accelerator, or None for devices on which torch does not count it."""
    return None if device.kind in ("cpu", "mps") else torch.accelerator.max_memory_allocated()


_OUT_OF_MEMORY = re.compile(
    r"can't allocate memory|CPUAllocator: not enough memory|(error:|\]:|backend) out of memory|OUT_OF_(DEVICE_)?MEMORY"
    r"|(BLAS|CUDNN)_STATUS_\w*(ALLOC\w*_FAILED|NOT_INITIALIZED)"
    # Torch's allocator asks NVML who holds the memory, for its error message. A MIG slice refuses to answer.
    r"|NVML_SUCCESS == r INTERNAL ASSERT FAILED at .*CUDACachingAllocator"
)
"""Matches the plain RuntimeErrors of the CPU's allocator, and of libraries that allocate from the driver directly."""


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an error is a failed allocation. Only some have an exception type of their own."""
    error = _unwrap(error)
    if isinstance(error, torch.OutOfMemoryError | MemoryError):
        return True
    return isinstance(error, RuntimeError) and bool(_OUT_OF_MEMORY.search(str(error)))


def cause_of(error: BaseException) -> str:
    """Return a short form of an error's message: its first line, and the following ones if that ends in a colon."""
    error = _unwrap(error)
    lines = [line.strip() for line in str(error).splitlines() if line.strip()]
    cause = lines[0] if lines else type(error).__name__
    details = lines[1:]

    compiler_output = getattr(error, "output", None)
    if isinstance(compiler_output, str):  # the message itself continues with pages of the compiler's command
        cause += ":"
        details = [line for line in compiler_output.splitlines() if "error" in line]

    if cause.endswith(":"):
        cause = " ".join([cause, *details])
    return cause[:_MAX_CAUSE_CHARACTERS]


def _unwrap(error: BaseException) -> BaseException:
    """Return the original error if `torch.compile` has wrapped it."""
    inner = getattr(error, "inner_exception", None)
    return _unwrap(inner) if isinstance(inner, BaseException) else error


def release_memory() -> None:
    """Free the memory of a failed attempt, so that a smaller one can use it."""
    gc.collect()
    _empty_cache()


def _empty_cache() -> None:
    if torch.accelerator.is_available():
        module: Any = torch.get_device_module(torch.accelerator.current_accelerator())
        empty_cache = getattr(module, "empty_cache", torch.accelerator.empty_cache)
        empty_cache()


class MemoryShortage:
    """A note of how much memory other programs held when ours last ran out, to tell when a retry may succeed."""

    def __init__(self, device: Device) -> None:
        self._device = device
        self._other_bytes = 0

    def note(self) -> int:
        """Note that memory has run out. Return the bytes that other programs and the driver hold, or 0 if unknown."""
        self._other_bytes, _ = _held_and_total(self._device)
        return self._other_bytes

    def has_eased(self) -> bool:
        """Return whether other programs have given memory back since the last call of `note`."""
        other_bytes, total_bytes = _held_and_total(self._device)
        return self._other_bytes - other_bytes > _NOTICEABLE_SHARE * total_bytes


def keep_within_free(device: Device) -> None:
    """Make allocations fail beyond the memory that is free now, less the device's headroom.

    Otherwise Windows, WSL2 and macOS would spill into host memory, which is far slower than smaller micro-batches.
    """
    module: Any = torch.get_device_module(device.kind)
    if not hasattr(module, "set_per_process_memory_fraction"):
        return
    other_bytes, total_bytes = _held_and_total(device)
    limit_bytes = total_bytes - other_bytes - max(device.headroom_bytes, _LIBRARY_SHARE * total_bytes)
    module.set_per_process_memory_fraction(max(1e-9, limit_bytes / total_bytes))  # for MPS, 0 would mean no limit
    if other_bytes and torch.accelerator.memory_reserved() > limit_bytes:
        release_memory()  # torch checks its limit only when no cached block fits


def report_reserved(index: int) -> None:
    """Keep reporting how much of a card torch holds, for the supervisor's `Contention`. Run this in a thread."""
    with tempfile.NamedTemporaryFile(prefix=REPORT_PREFIX) as file:
        while True:
            file.truncate(torch.accelerator.memory_reserved(index) // 1024)
            pause_s(_REPORT_EVERY_S)


def _held_and_total(device: Device) -> tuple[int, int]:
    """Return the bytes of this process's card that other programs and the driver hold, and its total bytes."""
    if device.kind == "cpu":
        return 0, device.memory_bytes
    free_bytes, total_bytes = memory_info(device.kind)
    if free_bytes is None:
        return 0, total_bytes
    return max(0, total_bytes - free_bytes - torch.accelerator.memory_reserved()), total_bytes


def set_compute_device(model: Any, kind: str) -> None:
    """Note that a model computes on another device than the one that stores its parameters, as a streamed one does."""
    setattr(model, _COMPUTE_DEVICE, kind)


def compute_device(model: Any) -> Any:
    """Return the device on which a model expects its input, as a torch device or the name of its kind."""
    parameter = next(model.parameters(), None)
    parameter_device = "cpu" if parameter is None else parameter.device
    return getattr(model, _COMPUTE_DEVICE, parameter_device)


if __name__ == "__main__":
    main()
