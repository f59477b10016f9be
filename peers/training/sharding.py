"""Gives each rank a part of a model (FSDP). A layer is gathered when it is computed, and freed afterwards.

Shards and their gradients are float32. Layers are gathered in the precision of the passes. Without that policy autocast
would copy each gathered layer, and autograd would keep the copies: every device would hold the whole model.
"""

import math
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from peers.machine.accelerator import Precision
from peers.machine.device import DTYPES
from peers.training.attempts import stop_if_another_failed
from swarm.diloco.parameters import drop_gathered_weights
from swarm.diloco.ranks import Ranks


def is_sharded(model: nn.Module) -> bool:
    """Return whether FSDP has divided a model among the ranks."""
    return hasattr(model, "reshard")


def is_shard(tensor: Tensor) -> bool:
    """Return whether a tensor is a `DTensor`, of which this rank has only a shard."""
    return hasattr(tensor, "to_local")


def local(tensor: Any) -> Tensor:
    """Return this rank's shard of a tensor. A plain tensor is returned as it is."""
    return tensor.to_local() if is_shard(tensor) else tensor


def whole(tensor: Any) -> Tensor:
    """Gather all ranks' shards of a tensor. A plain tensor is returned as it is."""
    return tensor.full_tensor() if is_shard(tensor) else tensor


def own_part(tensor: Tensor, like: Any) -> Tensor:
    """Return those rows of a whole tensor that this rank has of `like`. FSDP deals rows as `torch.chunk` does."""
    if not is_shard(like):
        return tensor
    rows_per_rank = math.ceil(len(tensor) / like.device_mesh.size())
    first_row = rows_per_rank * like.device_mesh.get_local_rank()
    return tensor[first_row : first_row + rows_per_rank]


def first_element(tensor: Any) -> int:
    """Return the offset of this rank's shard in the flattened whole tensor, or 0 for a plain tensor."""
    if not is_shard(tensor):
        return 0
    rows_per_rank = math.ceil(len(tensor) / tensor.device_mesh.size())
    first_row = rows_per_rank * tensor.device_mesh.get_local_rank()
    return first_row * math.prod(tensor.shape[1:])


def shard(model: Any, kind: str, precision: Precision, ranks: Ranks) -> None:
    """Give this rank its part of every parameter. If memory runs out, it may be called again.

    Args:
        model: A model built under `weightless`, so that no rank ever holds all of it. Its weights become zeros.
    """
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp import fully_shard

    # Move the buffers first. `fully_shard` would move them itself, but cannot be repeated if that fails.
    for module in model.modules():
        for name, buffer in list(module.named_buffers(recurse=False)):
            setattr(module, name, buffer.to(kind))

    if not is_sharded(model):
        mesh = DeviceMesh.from_group(dist.distributed_c10d._get_default_group(), kind)  # pyright: ignore
        policy = _policy(precision)
        for module in (*_units(model), model):
            unit: Any = fully_shard(module, mesh=mesh, mp_policy=policy)
            unit.set_custom_all_gather(_AllGather(ranks))
            unit.set_custom_reduce_scatter(_ReduceScatter(ranks))

    def on_device(tensor: Tensor) -> Tensor:
        return torch.zeros_like(tensor, device=kind) if tensor.is_meta else tensor

    model._apply(on_device)  # as `to_empty` does, but it would empty buffers too
    model._get_fsdp_state()._lazy_init()  # `reset_iter_state` fails if no pass has come as far as that


def gather_in(model: nn.Module, precision: Precision) -> None:
    """Change the precision in which a sharded model's layers are gathered. Call it only between batches.

    FSDP has no public way to do that, and keeps each parameter's buffer in the type of its first gathering.
    """
    drop_gathered_weights(model)
    policy = _policy(precision)
    units: list[Any] = [module for module in model.modules() if is_sharded(module)]
    for unit in units:
        state = unit._get_fsdp_state()
        state._mp_policy = policy
        for group in state._fsdp_param_groups:
            group.mp_policy = policy
            for parameter in group.fsdp_params:
                parameter.mp_policy = policy
                parameter.all_gather_outputs = []
                vars(parameter).pop("_unsharded_param", None)
            group._init_mp_dtypes()


def _policy(precision: Precision) -> Any:
    from torch.distributed.fsdp import MixedPrecisionPolicy

    return MixedPrecisionPolicy(param_dtype=DTYPES[precision], reduce_dtype=torch.float32)


def _units(model: Any) -> list[nn.Module]:
    """Return the modules that are gathered one by one. The rest of the model stays gathered during a pass."""
    layer_classes: set[str] = set(getattr(model, "_no_split_modules", None) or ())
    units = [module for module in model.modules() if type(module).__name__ in layer_classes]
    units.reverse()  # FSDP wants inner modules first

    embedding = model.get_input_embeddings()
    uses = [name for name, weight in model.named_parameters(remove_duplicate=False) if weight is embedding.weight]
    is_tied = len(uses) > 1
    if is_tied or embedding in units:
        return units
    # The embedding is a unit of its own. Together with the head, its gradient would be the largest buffer of a step.
    return [embedding, *units]


class _Collective:
    """One of FSDP's collectives, which begins only if no rank has run out of memory."""

    def __init__(self, ranks: Ranks) -> None:
        self._ranks = ranks

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        return torch.empty(*size, dtype=dtype, device=device)


class _AllGather(_Collective):
    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, group: Any, async_op: bool = False) -> Any:
        stop_if_another_failed(self._ranks)
        return dist.all_gather_single(output_tensor, input_tensor, group=group, async_op=async_op)


class _ReduceScatter(_Collective):
    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, group: Any, op: Any, async_op: bool = False) -> Any:
        stop_if_another_failed(self._ranks)
        return dist.reduce_scatter_single(output_tensor, input_tensor, op=op, group=group, async_op=async_op)
