"""Counts what a step asks of a card: each kernel's operations and bytes, the live memory, and the host's waits."""

import traceback
import weakref
from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch._library.custom_ops import OPDEFS
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.flop_counter import flop_registry

_NO_KERNEL = ("empty", "empty_like", "empty_strided", "new_empty", "detach", "_unsafe_view", "lift_fresh", "set_")
_COMPOSITE = ("linear", "matmul", "to", "contiguous", "flatten", "unflatten", "reshape", "numpy_T")
"""Inside a custom operator these arrive whole, instead of as the kernels that they launch."""


class Kernel(NamedTuple):
    name: str
    kind: str
    """"products", "attention" or "elementwise"."""
    operations: float
    moved_bytes: int


def touched_bytes(tensor: Tensor) -> int:
    """Return the bytes of memory that a tensor covers. A broadcast dimension counts once."""
    size_bytes = tensor.element_size()
    for size, stride in zip(tensor.shape, tensor.stride(), strict=True):
        size_bytes *= size if stride else 1
    return size_bytes


class Meter(TorchDispatchMode):
    """Records the kernels, memory and host waits of everything that torch dispatches while it is active.

    Fake tensors have no values, so it answers every request for a value with 1.
    """

    def __init__(self) -> None:
        super().__init__()
        self.kernels: list[Kernel] = []
        self.waits = Counter[str]()
        """By the function that waits."""
        self.live_bytes = self.peak_bytes = 0
        self._storages: set[int] = set()

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        return True

    def reset(self) -> None:
        self.kernels = []
        self.waits = Counter()
        self.peak_bytes = self.live_bytes

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name = func.__name__.partition(".")[0]
        if func.namespace == "prim":
            return func(*args, **kwargs)
        if func.namespace == "tapestry":
            with self:
                return OPDEFS[f"tapestry::{name}"]._init_fn(*args, **kwargs)
        if name == "_local_scalar_dense":
            if args[0].is_cuda:
                self._wait()
            if args[0].dtype == torch.bool:
                return True
            return 1.0 if args[0].is_floating_point() else 1
        if name in _COMPOSITE:
            with self:
                output = func.decompose(*args, **kwargs)
                if output is not NotImplemented:
                    return output
        output = func(*args, **kwargs)
        read = _on_card((args, [value for key, value in kwargs.items() if key != "out"]))
        written = _on_card(output)
        for tensor in written:
            self._track(tensor.untyped_storage())
        if func.is_view or name in _NO_KERNEL or not (read or written):
            return output
        is_blocking = not (kwargs.get("non_blocking") or (name == "copy_" and any(args[2:])))
        if name in ("_to_copy", "copy_") and not written and is_blocking:
            self._wait()
        moved_bytes = sum(map(touched_bytes, _operands(name, args, read, written)))
        self.kernels.append(Kernel(name, *_operations(func, name, args, kwargs, output), moved_bytes))
        return output

    def _wait(self) -> None:
        frame = [caller for caller in traceback.extract_stack() if "/peers/" in caller.filename][-1]
        self.waits[f"{Path(frame.filename).stem}.{frame.name}"] += 1

    def _track(self, storage: Any) -> None:
        if storage._cdata not in self._storages:
            self._storages.add(storage._cdata)
            self.live_bytes += storage.nbytes()
            self.peak_bytes = max(self.peak_bytes, self.live_bytes)
            weakref.finalize(storage, self._free, storage._cdata, storage.nbytes())

    def _free(self, key: int, size_bytes: int) -> None:
        self._storages.discard(key)
        self.live_bytes -= size_bytes


def _on_card(tree: Any) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(tree) if isinstance(leaf, Tensor) and leaf.is_cuda]


def _operations(func: Any, name: str, args: Any, kwargs: Any, output: Any) -> tuple[str, float]:
    """Return a kernel's kind, and its number of floating-point operations."""
    if name.startswith(("_varlen_attn", "_flash_attention")):  # causal, with one document in a sequence
        query, longest, products = (args[1], args[8], 5) if "backward" in name else (args[0], args[5], 2)
        return "attention", products * query.numel() * longest
    if name.rstrip("_") in ("mm", "bmm", "addmm", "baddbmm"):
        return "products", 2 * output.numel() * args["add" in name].shape[-1]
    if func.overloadpacket in flop_registry:
        return "products", flop_registry[func.overloadpacket](*args, **kwargs, out_val=output)
    return "elementwise", 0


def _operands(name: str, args: Any, read: list[Tensor], written: list[Tensor]) -> list[Tensor]:
    """A tensor is listed once for each time that the kernel reads or writes all of it."""
    if name in ("gather", "embedding"):
        return 2 * written
    if name == "logsumexp":  # ATen makes it of amax, sub, exp_ and sum
        return 6 * read + written
    if name == "index_add_":  # reads the terms, and reads and writes as many rows
        return 3 * read[-1:]
    if name == "scatter_add_":
        return read[1:]
    if name in ("copy_", "zero_", "fill_") or name.endswith("_like") or name.startswith("new_"):
        return read[args[0].is_cuda :] + written
    if name.startswith(("_foreach", "_fused")) and name.endswith("_"):
        return read + _on_card(args[0])
    return read + written
