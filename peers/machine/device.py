"""The device that torch computes on: an accelerator or the CPU, and the memory that it shares with other programs.

Accelerators go through `torch.accelerator`: CUDA, ROCm, MPS, XPU and out-of-tree backends share one path. A precision
is that of the forward and backward pass (torch's autocast). The mode decides that of weights and optimizer state.
`python -m peers.machine.device CHOICE` starts the accelerator and describes all its cards as one:
`peers.machine.discovery` runs that inside a trainer's sandbox.

TF32 stays off: its cards have bf16, and it would round RoPE's angles and the clipping of differential privacy.
"""

import gc
import platform
import re
import sys
import tempfile
from contextlib import suppress
from typing import Any

import msgspec
import torch

from peers.machine.accelerator import Device, DeviceChoice, Precision, combine_devices, cpu
from peers.machine.contention import RESERVED
from swarm.clock import pause_s
from swarm.errors import DeviceError
from swarm.node.lifecycle.spawn import write_cause

DTYPES: dict[Precision, torch.dtype] = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}

_LONGEST_CAUSE = 240
_AMD_WITH_BF16 = ("gfx908", "gfx90a", "gfx94", "gfx95", "gfx11", "gfx12")
"""CDNA, and RDNA from its third generation on."""
_NOTICEABLE = 1 / 32
"""A share of a card's memory. Smaller changes are a desktop's noise."""
_FOR_LIBRARIES = 0.01
"""A share that stays free for cuBLAS and NCCL, which allocate beside torch."""
_REPORT_EVERY_S = 0.25
_COMPUTE_DEVICE = "compute_device"


class NoMemoryError(DeviceError):
    """Something does not fit into a device's memory, and no way to need less is left."""

    def __init__(self, what: str, device: Device, cause: str) -> None:
        other = "" if device.kind == "cpu" else " (--device cpu is one)"
        super().__init__(
            f"{what} does not fit into the memory of {device.name}: this run needs a smaller model or a larger "
            f"device{other} ({cause})"
        )
        self.what = what
        self.cause = cause


def main() -> None:
    """Starts the accelerator that was asked for, or with `auto` the one that this machine has."""
    choice = sys.argv[1]
    if choice == "auto":
        here = torch.accelerator.current_accelerator()
        choice = "cuda" if here is None else here.type
    try:
        for index in range(max(1, torch.accelerator.device_count())):  # a build may have code for some cards only
            with suppress(NoMemoryError):  # the driver works, and a trainer waits for memory
                probe(choice, index)
        device = (
            cpu()
            if choice == "cpu"
            else combine_devices([_card(choice, i) for i in range(torch.accelerator.device_count())])
        )
    except DeviceError as error:
        write_cause(error)
        sys.exit(1)
    print(msgspec.json.encode(device).decode())


def probe(choice: DeviceChoice = "auto", index: int | None = None) -> Device:
    """Starts the one device that this process computes on; `auto` is the accelerator if torch sees one.

    Args:
        index: the card to use from now on, if not the present one.

    Raises:
        NoMemoryError: the card is too full for the driver to start.
        DeviceError: torch sees no accelerator of the kind that was asked for, or it does not start.
    """
    if choice == "cpu" or (choice == "auto" and not torch.accelerator.is_available()):
        return cpu()
    found = torch.accelerator.current_accelerator()
    if found is None:
        raise DeviceError("torch is built for the CPU only")
    if choice not in ("auto", found.type):
        raise DeviceError(f"torch is built for {found.type}, not for {choice}")
    _compute_on(found.type, index)
    return _card(found.type, torch.accelerator.current_device_index())


def _compute_on(kind: str, index: int | None) -> None:
    """Multiplies small matrices, to see whether the driver starts and has code for this device. Raises DeviceError."""
    try:
        if index:
            torch.accelerator.set_device_index(index)
        with torch.enable_grad():  # autograd's thread makes a cuBLAS handle of its own, best while the card is empty
            ones_NN = torch.ones(8, 8, device=kind).requires_grad_()
            torch.autograd.grad(ones_NN.mm(ones_NN).sum(), ones_NN)[0].sum().item()
    except (RuntimeError, AssertionError) as error:
        if is_out_of_memory(error):
            raise NoMemoryError("the driver", _card(kind, index or 0), cause_of(error)) from None
        raise DeviceError(cause_of(error)) from None


def _card(kind: str, index: int) -> Device:
    module: Any = torch.get_device_module(kind)
    name = module.get_device_name(index) if hasattr(module, "get_device_name") else f"{kind} {platform.machine()}"
    has_bf16, has_fp16 = _has_units(kind, index)
    has: dict[Precision, bool] = {"fp32": True, "bf16": has_bf16, "fp16": has_fp16}
    free_bytes, total_bytes = memory_info(kind, index)
    precisions = tuple[Precision, ...](each for each in has if has[each])
    is_nvidia = kind == "cuda" and not torch.version.hip
    uuids = (str(module.get_device_properties(index).uuid),) if is_nvidia else ()
    return Device(kind, name, total_bytes, precisions, free_bytes=free_bytes, uuids=uuids)


def _has_units(kind: str, index: int) -> tuple[bool, bool]:
    """Whether a card computes bf16 and fp16 in hardware. Torch's own backends also list the types that they emulate."""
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
            except RuntimeError:  # a backend need not tell
                return False, False
            return torch.bfloat16 in dtypes, torch.float16 in dtypes


def memory_info(kind: str, index: int | None = None) -> tuple[int | None, int]:
    """Free and total bytes of a card, by default this process's. Raises DeviceError if its backend tells neither."""
    if kind == "mps":  # it shares the machine's memory
        return None, torch.mps.recommended_max_memory()
    try:
        return torch.accelerator.get_memory_info(index)
    except RuntimeError as error:  # Intel's integrated GPUs do not tell, nor does a card that is too full for a context
        module: Any = torch.get_device_module(kind)
        if not hasattr(module, "get_device_properties"):
            raise DeviceError(f"the backend {kind} does not tell the size of its memory: {error}") from None
        return 0 if is_out_of_memory(error) else None, module.get_device_properties(index).total_memory


def wait_for(device: Device) -> None:
    """Waits until the device has computed everything: an accelerator's calls return before their work is done."""
    if device.kind != "cpu":
        torch.accelerator.synchronize()


def peak_bytes(device: Device) -> int | None:
    """The most memory that tensors have held on an accelerator; None where torch does not count it."""
    return None if device.kind in ("cpu", "mps") else torch.accelerator.max_memory_allocated()


_OUT_OF_MEMORY = re.compile(
    r"can't allocate memory|(error:|\]:|backend) out of memory|OUT_OF_(DEVICE_)?MEMORY"
    r"|(BLAS|CUDNN)_STATUS_\w*(ALLOC\w*_FAILED|NOT_INITIALIZED)"
    # Torch's allocator asks NVML who holds the memory, for its error message. A MIG slice refuses to answer.
    r"|NVML_SUCCESS == r INTERNAL ASSERT FAILED at .*CUDACachingAllocator"
)
"""Of plain RuntimeErrors, from the CPU's allocator and from libraries that ask an accelerator's driver directly."""


def is_out_of_memory(error: BaseException) -> bool:
    """Whether an allocation failed: torch has an exception for most accelerators' failures, else messages."""
    error = _unwrapped(error)
    if isinstance(error, torch.OutOfMemoryError | MemoryError):
        return True
    return isinstance(error, RuntimeError) and bool(_OUT_OF_MEMORY.search(str(error)))


def cause_of(error: BaseException) -> str:
    """An error's own words for a sentence of ours: its first line, and the next ones if that only announces them."""
    error = _unwrapped(error)
    first, *rest = [line.strip() for line in str(error).splitlines() if line.strip()] or [type(error).__name__]
    if isinstance(output := getattr(error, "output", None), str):  # of a compiler, after pages of its command
        rest = [line for line in output.splitlines() if "error" in line]
        first += ":"
    return " ".join([first, *rest] if first.endswith(":") else [first])[:_LONGEST_CAUSE]


def _unwrapped(error: BaseException) -> BaseException:
    """`torch.compile` wraps the errors of its backend."""
    while isinstance(inner := getattr(error, "inner_exception", None), BaseException):
        error = inner
    return error


def release_memory() -> None:
    """Frees the memory of a failed attempt, so that a smaller one can use it."""
    gc.collect()
    if torch.accelerator.is_available():
        module: Any = torch.get_device_module(torch.accelerator.current_accelerator())
        getattr(module, "empty_cache", torch.accelerator.empty_cache)()


class Shortage:
    """Remembers how much other programs held when memory last ran out."""

    def __init__(self, device: Device) -> None:
        self._device = device
        self._held_bytes = 0

    def note(self) -> int:
        """Call it when memory has run out. Returns the bytes that other programs and the driver hold; 0 if unknown."""
        self._held_bytes, _ = _held_and_total(self._device)
        return self._held_bytes

    def has_eased(self) -> bool:
        """Whether other programs have given memory back since."""
        held_bytes, total_bytes = _held_and_total(self._device)
        return self._held_bytes - held_bytes > _NOTICEABLE * total_bytes


def keep_within_free(device: Device) -> None:
    """Makes allocations fail beyond the memory that is free now, less the headroom.

    Otherwise WSL2 and macOS go on in the machine's own memory, many times slower than with smaller micro-batches.
    """
    module: Any = torch.get_device_module(device.kind)
    if hasattr(module, "set_per_process_memory_fraction"):
        held_bytes, total_bytes = _held_and_total(device)
        most_bytes = total_bytes - held_bytes - max(device.headroom_bytes, _FOR_LIBRARIES * total_bytes)
        module.set_per_process_memory_fraction(max(1e-9, most_bytes / total_bytes))  # MPS takes 0 for no limit
        if held_bytes and torch.accelerator.memory_reserved() > most_bytes:
            release_memory()  # torch looks at its limit only when no cached block fits


def report_reserved(index: int) -> None:
    """Tells the supervisor for ever how much of a card torch holds. Run it in a thread."""
    with tempfile.NamedTemporaryFile(prefix=RESERVED) as file:
        while True:
            file.truncate(torch.accelerator.memory_reserved(index) // 1024)
            pause_s(_REPORT_EVERY_S)


def _held_and_total(device: Device) -> tuple[int, int]:
    """Bytes of this process's card that are not torch's to use, and all of them."""
    if device.kind == "cpu":
        return 0, device.memory_bytes
    free_bytes, total_bytes = memory_info(device.kind)
    if free_bytes is None:
        return 0, total_bytes
    return max(0, total_bytes - free_bytes - torch.accelerator.memory_reserved()), total_bytes


def set_compute_device(model: Any, kind: str) -> None:
    setattr(model, _COMPUTE_DEVICE, kind)


def compute_device(model: Any) -> Any:
    """Where a model takes its tokens, as a torch device or its kind. A streamed model's parameters lie elsewhere."""
    parameter = next(model.parameters(), None)
    return getattr(model, _COMPUTE_DEVICE, "cpu" if parameter is None else parameter.device)


if __name__ == "__main__":
    main()
