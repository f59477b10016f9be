"""Makes the simulated device torch's accelerator. `import torch` calls `install`, by the entry point `torch.backends`.

A backend in C++ answers `torch.accelerator` through its device guard and its allocator. One in Python has neither, so
this file replaces the functions behind `torch.accelerator`.
"""

import ctypes
from contextlib import nullcontext
from types import ModuleType
from typing import Any

import torch
import torch.distributed as dist
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

from . import kernels
from .driver import DRIVER
from .machine import KIND
from .streams import Event, Stream, synchronize_all, using

_LIBRARIES: list[torch.library.Library] = []


class _AnyEvent(type):
    """The metaclass of a new `torch.Event`, whose original would not call back into Python for this device."""

    def __call__(cls, device: Any = KIND, **options: Any) -> Any:
        return Event() if torch.device(device).type == KIND else torch._C.Event(device, **options)


class _Guard(torch._C._acc.DeviceGuard):
    """The device guard, which also carries exceptions out of the backward pass.

    Torch calls the guard even while an exception from a hook of the backward pass is pending, and would abort the
    process if that call failed. So `type_` catches the pending exception, and `backward` raises it afterwards.
    """

    def __init__(self) -> None:
        super().__init__()
        self._taken: list[BaseException] = []
        self._backward = torch.autograd.backward
        # While an exception is pending, Python would treat a miss in the instance's dictionary as an error.
        vars(self)["type_"] = self.type_

    def type_(self, raise_pending: Any = ctypes.pythonapi.PyErr_Occurred) -> Any:
        try:
            raise_pending()
        except BaseException as error:  # noqa: BLE001
            self._taken.append(error)
        return torch._C._autograd.DeviceType.PrivateUse1

    def backward(self, *args: Any, **kwargs: Any) -> None:
        try:
            self._backward(*args, **kwargs)
        except SystemError:  # the engine has failed without an exception
            if not self._taken:
                raise
        if self._taken:
            del self._taken[1:]
            raise self._taken.pop()


def install() -> None:
    """Register the simulated device with torch."""
    guard = _Guard()
    _setup_privateuseone_for_python_backend(KIND, _device_module(), device_guard=guard)
    torch.autograd.backward = guard.backward
    _LIBRARIES.extend(kernels.register())
    for name, answer in _accelerator().items():
        setattr(torch._C, f"_accelerator_{name}", answer)
    torch.Tensor.pin_memory = lambda self, device=None: DRIVER.pin(self)
    torch.Event = _AnyEvent("Event", (), {})
    dist.Backend.default_device_backend_map[KIND] = "gloo"
    dist.Backend.backend_capability["gloo"].append(KIND)


def _device_module() -> ModuleType:
    """Return the module `torch.sim`, which is to this device what `torch.cuda` is to a GPU."""
    module = ModuleType(f"torch.{KIND}")
    vars(module).update(
        is_available=lambda: True,
        is_initialized=lambda: True,
        _is_in_bad_fork=lambda: False,
        device_count=lambda: len(DRIVER.machine.cards),
        current_device=lambda: 0,
        device=lambda index: nullcontext(),
        get_device_name=lambda index: DRIVER.machine.cards[index].name,
        get_amp_supported_dtype=lambda: [kernels.HALF_DTYPES[name] for name in DRIVER.card.precisions],
        set_per_process_memory_fraction=lambda fraction: setattr(DRIVER, "fraction", fraction),
        empty_cache=DRIVER.empty_cache,
        synchronize=lambda device=None: synchronize_all(),
        manual_seed_all=lambda seed: None,
        get_rng_state=lambda device=None: torch.get_rng_state(),
        set_rng_state=lambda state, device=None: torch.set_rng_state(state),
        Event=Event,
        Stream=Stream,
        current_stream=lambda device=None: Stream.current,
        stream=using,
    )
    return module


def _accelerator() -> dict[str, Any]:
    """Return the replacements for the functions `torch._C._accelerator_NAME`, by NAME."""

    def capability(index: int) -> dict[str, Any]:
        half_precisions = [kernels.HALF_DTYPES[name] for name in DRIVER.machine.cards[index].precisions]
        return {"supported_dtypes": {torch.float32, *half_precisions}}

    def stats(index: int) -> dict[str, Any]:
        return {
            "allocated_bytes": {"all": {"current": DRIVER.used_bytes, "peak": DRIVER.peak_bytes}},
            "reserved_bytes": {"all": {"current": DRIVER.reserved_bytes}},
        }

    return {
        "getDeviceIndex": lambda: DRIVER.index,
        "setDeviceIndex": lambda index: setattr(DRIVER, "index", index),
        "synchronizeDevice": lambda index: synchronize_all(),
        "getDeviceCapability": capability,
        "getMemoryInfo": DRIVER.memory_info,
        "isAllocatorInitialized": lambda: True,
        "getDeviceStats": stats,
        "resetPeakStats": lambda index: setattr(DRIVER, "peak_bytes", DRIVER.used_bytes),
        "emptyCache": DRIVER.empty_cache,
    }
