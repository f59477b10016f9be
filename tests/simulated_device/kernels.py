"""Implements the simulated device's operators, through the backend "PrivateUse1" that torch keeps for other devices.

Each storage on the device is backed by a CPU storage, called its host. An operator swaps its tensors for their hosts,
runs torch's CPU kernel, and wraps the results as device tensors again.
"""

import time
import warnings
from collections.abc import Callable
from functools import cache, partial
from typing import Any, cast

import torch
from torch import Tensor

from .driver import DRIVER
from .machine import KIND
from .streams import FIRST, Stream, next_kernel

aten: Any = torch.ops.aten
_C: Any = torch._C
_CPU = torch.device("cpu")
_CARD = torch.device("privateuseone", 0)
"""The simulated device, which `install` has not yet renamed to `KIND`."""
_ON_CPU = _C.DispatchKeySet(_C.DispatchKey.CPU)
_PRODUCTS = (aten.mm, aten.addmm, aten.bmm, aten.baddbmm)
_FREQUENT: dict[Any, Callable[..., Tensor]] = {
    aten.add.Tensor: torch.add,
    aten.sub.Tensor: torch.sub,
    aten.mul.Tensor: torch.mul,
    aten.div.Tensor: torch.div,
    aten.neg.default: torch.neg,
    aten.rsqrt.default: torch.rsqrt,
    aten.pow.Tensor_Scalar: torch.pow,
    aten.sum.dim_IntList: torch.sum,
    aten.mean.dim: torch.mean,
    aten.cat.default: torch.cat,
    aten.mm.default: torch.mm,
    aten.silu.default: torch.nn.functional.silu,
}
"""Most kernels of a training step. For the fallback, torch would allocate their results by a second call to Python."""
_TAKE_CPU_INDICES = (aten.index, aten._index_put_impl_)
_VIEWS = (aten.as_strided, aten.view, aten._reshape_alias, aten.unfold)
_AUTOCAST = (aten.linear, aten.matmul, aten.mm, aten.addmm, aten.bmm, aten.scaled_dot_product_attention)
_COLLECTIVES = (
    *("allreduce_", "broadcast_", "allgather_", "_allgather_base_", "allgather_into_tensor_coalesced_"),
    *("_reduce_scatter_base_", "reduce_scatter_tensor_coalesced_", "alltoall_base_", "scatter_", "gather_", "barrier"),
)
HALF_DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16}
_TIMED_SHAPE = (1024, 1024)
_FLOAT32_PRODUCT_S = 0.003
_SLOW_PRODUCT_S = 0.015
PRODUCTS: set[torch.dtype] = set()
"""The types in which this process has multiplied matrices."""


class _Allocation:
    """Counts as the card's memory for as long as a device storage holds it."""

    def __init__(self, host: torch.UntypedStorage) -> None:
        self._free: Callable[[], None] = lambda: None
        size_bytes = host.nbytes()
        DRIVER.allocate(size_bytes)
        self._free = partial(DRIVER.free, size_bytes)
        self.host = host
        self.kernel = next_kernel()
        """The last kernel that used this memory. An allocator hands out memory that queued kernels still use."""

    def __del__(self) -> None:
        self._free()


def register() -> list[torch.library.Library]:
    """Register all operators. They stay registered for as long as the returned libraries live."""
    fallbacks = torch.library.Library("_", "IMPL")
    ops = torch.library.Library("aten", "IMPL")
    collectives = torch.library.Library("c10d", "IMPL")
    fallbacks.fallback(_on_host, "PrivateUse1")
    for op in (aten.empty.memory_format, aten.empty_strided.default):
        ops.impl(op, partial(_empty, getattr(torch, op.overloadpacket.__name__)), "PrivateUse1")
    for op, compute in _FREQUENT.items():
        ops.impl(op, partial(_into_new_tensor, op, compute), "PrivateUse1")
    ops.impl("_copy_from", _copy, "PrivateUse1")
    ops.impl("_to_copy", _to_copy, "PrivateUse1")
    ops.impl("record_stream", lambda tensor, stream: None, "PrivateUse1")
    for key in ("PrivateUse1", "AutogradPrivateUse1"):  # as on CUDA, `Module.to` then keeps tied weights tied
        ops.impl("_has_compatible_shallow_copy_type", lambda one, other: one.is_meta == other.is_meta, key)
    for view in _VIEWS:
        ops.impl(view.default, partial(view.default.redispatch, _ON_CPU), "PrivateUse1")
    ops.impl("scaled_dot_product_attention", _attention, "AutogradPrivateUse1")
    fallbacks.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
    for op in _AUTOCAST:
        ops.impl(op.default, partial(_autocast, op.default), "AutocastPrivateUse1")
    with warnings.catch_warnings(action="ignore"):  # torch warns that its own kernels are replaced
        for name in _COLLECTIVES:
            collectives.impl(name, partial(_on_host, getattr(torch.ops.c10d, name).default), "PrivateUse1")
    torch.UntypedStorage.resize_ = _resize  # FSDP frees gathered weights with it
    torch.UntypedStorage.cpu = _storage_on_host  # `torch.save` copies whole storages
    return [fallbacks, ops, collectives]


def _storage_over(host: torch.UntypedStorage) -> Any:
    """Return a device storage over the bytes of a CPU storage, which counts towards the card's memory."""
    allocation = _Allocation(host)
    storage = _C._construct_storage_from_data_pointer(host.data_ptr(), _CARD, host.nbytes())
    storage.allocation = allocation
    return storage


def _storage_on_host(storage: Any) -> Any:
    return storage.allocation.host.clone() if storage.device.type == KIND else storage


def _resize(storage: Any, size_bytes: int) -> Any:
    if storage.device.type != KIND:
        return _C.StorageBase.resize_(storage, size_bytes)
    host = storage.allocation.host.clone()
    other = _storage_over(host.resize_(size_bytes))
    storage._swap_data_ptr_(_storage_over(torch.UntypedStorage(0)))  # torch swaps only with an empty storage
    storage._swap_data_ptr_(other)
    storage.allocation = other.allocation
    return storage


def _point(tensor: Tensor, host: Tensor) -> Tensor:
    """Make a device tensor own the bytes of a CPU tensor, and return it."""
    if host.dtype == torch.float64 and not DRIVER.card.has_float64:
        raise TypeError("this device has no float64")
    storage = _storage_over(host.untyped_storage())
    place = (host.storage_offset(), host.shape, host.stride())
    aten.set_.source_Storage_storage_offset.redispatch(_ON_CPU, tensor, storage, *place)
    return tensor


def _on_card(host: Tensor) -> Tensor:
    """Return a new device tensor over the bytes of a CPU tensor."""
    return _point(_C._acc.create_empty_tensor((0,), host.dtype), host)


def _empty(make: Callable[..., Tensor], *sizes: Any, **options: Any) -> Tensor:
    return _on_card(make(*sizes, **options | {"device": _CPU}))


def _host(tensor: Any) -> Tensor:
    """Return a CPU tensor over the bytes of a device tensor."""
    storage = tensor.untyped_storage()
    if not storage.nbytes():
        if tensor.numel():
            raise RuntimeError("this tensor's memory was freed")
        return torch.empty(tensor.shape, dtype=tensor.dtype)
    place = (tensor.storage_offset(), tensor.shape, tensor.stride())
    return torch.empty(0, dtype=tensor.dtype).set_(storage.allocation.host, *place)


def _mapped(change: Callable[[Any], Any], value: Any) -> Any:
    """Apply `change` to a value, or to every value inside nested lists and tuples."""
    if type(value) in (list, tuple):
        return type(value)([_mapped(change, element) for element in value])
    return change(value)


@cache
def _tensor_positions(op: Any) -> list[int]:
    """Return the positions of the arguments that an operator declares as tensors."""
    return [position for position, declared in enumerate(op._schema.arguments) if str(declared.type) == "Tensor"]


def _kernel_input(op: Any, value: Any) -> Any:
    """Return what an operator's CPU kernel gets in place of an argument."""
    if not isinstance(value, Tensor):
        return _CPU if isinstance(value, torch.device) else value
    if value.device == _CARD:
        _note_kernel(value)
        return _host(value)
    # As on a GPU, a CPU tensor is allowed only as a scalar or as an index.
    if value.ndim and op.overloadpacket not in _TAKE_CPU_INDICES:
        raise RuntimeError(f"{op}: expected all tensors on one device, and found {KIND} and {value.device}")
    return value


def _into_new_tensor(op: Any, compute: Callable[..., Tensor], *args: Any, **kwargs: Any) -> Tensor:
    """Run an operator that changes none of its arguments, and returns one new tensor."""
    inputs = _mapped(partial(_kernel_input, op), args)
    if op is aten.mm.default and inputs[0].shape == _TIMED_SHAPE and args[0] is args[1] and not inputs[0][0].any():
        return _on_card(_square_zeros(inputs[0]))
    result = compute(*inputs, **kwargs)
    if op.overloadpacket in _PRODUCTS:
        PRODUCTS.add(result.dtype)
    return _on_card(result)


def _square_zeros(zeros_NN: Tensor) -> Tensor:
    """Take as long as this card would for the product that a peer times. The CPU's own speeds would be no GPU's."""
    if zeros_NN.dtype == torch.float32:
        time.sleep(_FLOAT32_PRODUCT_S)
    elif zeros_NN.dtype in [HALF_DTYPES[name] for name in DRIVER.card.slow_precisions]:
        time.sleep(_SLOW_PRODUCT_S)
    return zeros_NN.clone()


def _on_host(op: Any, *args: Any, **kwargs: Any) -> Any:
    """Run an operator's CPU kernel on device tensors. A collective uses the gloo backend of its group."""
    inputs_by_host_id: dict[int, tuple[Tensor, Tensor]] = {}

    def to_host(value: Any) -> Any:
        host = _kernel_input(op, value)
        if host is not value and isinstance(host, Tensor):
            inputs_by_host_id[id(host)] = (value, host)
        return host

    def to_device(value: Any) -> Any:
        if not isinstance(value, Tensor):
            return value
        if id(value) in inputs_by_host_id:  # an in-place operator returns its input
            device_tensor, _ = inputs_by_host_id[id(value)]
            return device_tensor
        return _on_card(value)

    host_args = [_mapped(to_host, value) for value in args]
    for position in _tensor_positions(op):  # the dispatcher hands wrapped numbers to Python as numbers
        if position < len(host_args) and isinstance(host_args[position], int | float):
            host_args[position] = torch.tensor(host_args[position])
    if op is aten._local_scalar_dense.default:  # `.item()` waits for the stream
        Stream.current.synchronize()
    if op.overloadpacket in _PRODUCTS:
        PRODUCTS.add(host_args[1].dtype)

    result = op(*host_args, **{name: _mapped(to_host, value) for name, value in kwargs.items()})

    for tensor, host in inputs_by_host_id.values():
        if tensor.shape != host.shape:  # the kernel has resized its output
            _point(tensor, host.clone())
    return _mapped(to_device, result)


def _note_kernel(tensor: Any) -> None:
    """Record that a new kernel uses this tensor's memory."""
    if tensor.numel():
        tensor.untyped_storage().allocation.kernel = next_kernel()


def _bytes_on_host(tensor: Tensor) -> Tensor:
    return _host(tensor) if tensor.device == _CARD else tensor.detach()


def _copy(source: Tensor, target: Tensor, non_blocking: bool = False) -> Tensor:
    """Copy a tensor to, from or within the card. The target holds garbage for as long as it might on a GPU."""
    source_data = _bytes_on_host(source)
    target_data = _bytes_on_host(target)
    stream = Stream.current
    on_card = target if target.device == _CARD else source
    if non_blocking and source.device != target.device and source.dtype != target.dtype:
        _Allocation(torch.UntypedStorage(on_card.nbytes))  # CUDA converts on the card then, in a temporary tensor

    if source.device == target.device:
        target_data.copy_(source_data)
        _note_kernel(target)
    elif on_card.numel() and cast("Any", on_card.untyped_storage()).allocation.kernel > stream.kernels:
        # This stream has not waited for the last kernel that uses the memory.
        _spoil(target_data)
    elif not non_blocking:
        stream.synchronize()
        target_data.copy_(source_data)
    elif target.device == _CPU:
        # A download arrives only when the host waits for it.
        _spoil(target_data)
        stream.issue(for_host=partial(target_data.copy_, source_data.clone()))
    elif stream is FIRST:
        # Later kernels see this upload at once, but the host must leave the source alone until it has waited.
        target_data.copy_(source_data)
        stream.issue(for_host=partial(_require_unchanged, source_data, source_data.clone()))
    else:
        # Kernels see an upload on another stream only after waiting for that stream.
        _spoil(target_data)
        stream.issue(
            for_host=partial(_require_unchanged, source_data, source_data.clone()),
            for_kernels=partial(target_data.copy_, source_data),
        )
    return target


def _spoil(tensor: Tensor) -> None:
    """Fill a tensor with values that a test will notice."""
    tensor.fill_(torch.nan if tensor.is_floating_point() else 1)


def _to_copy(source: Tensor, **options: Any) -> Tensor:
    if options.get("non_blocking") and options.get("device") == _CPU:  # torch's own kernel would ask for pinned memory
        return _copy(source, torch.empty(source.shape, dtype=options.get("dtype") or source.dtype), non_blocking=True)
    if source.device == _CARD and options.get("device") in (None, _CARD):  # spares two more calls to Python
        layout = options.get("memory_format") or torch.preserve_format
        return _on_card(_host(source).to(options.get("dtype") or source.dtype, copy=True, memory_format=layout))
    return aten._to_copy.default._op_dk(_C.DispatchKey.CompositeExplicitAutograd, source, **options)


def _require_unchanged(now: Tensor, before: Tensor) -> None:
    if not now.equal(before) and not torch.allclose(now, before, 0, 0, equal_nan=True):
        raise RuntimeError("host memory changed during an upload")


def _attention(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attn_mask: Tensor | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    *,
    scale: float | None = None,
    enable_gqa: bool = False,
) -> Tensor:
    """Use the CPU's flash attention, because the general kernel would keep all scores for the backward pass."""
    if attn_mask is not None and attn_mask.dtype == torch.bool:
        attn_mask = torch.zeros_like(attn_mask, dtype=query.dtype).masked_fill_(~attn_mask, -torch.inf)
    flash = aten._scaled_dot_product_flash_attention_for_cpu
    return flash(query, key, value, dropout_p, is_causal, attn_mask=attn_mask, scale=scale)[0]


def _autocast(op: Any, *args: Any, **kwargs: Any) -> Any:
    """Run an operator with its floating-point tensors converted to the type of the active `torch.autocast`."""
    dtype = torch.get_autocast_dtype(KIND)

    def narrow(value: Any) -> Any:
        return value.to(dtype) if isinstance(value, Tensor) and value.is_floating_point() else value

    with _C._ExcludeDispatchKeyGuard(_C.DispatchKeySet(_C.DispatchKey.AutocastPrivateUse1)):
        return op(*_mapped(narrow, args), **{name: narrow(value) for name, value in kwargs.items()})
