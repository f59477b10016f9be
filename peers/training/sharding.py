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
from swarm.diloco.ranks import Ranks


def is_sharded(model: nn.Module) -> bool:
    return hasattr(model, "reshard")


def is_shard(tensor: Tensor) -> bool:
    return hasattr(tensor, "to_local")


def local(tensor: Any) -> Tensor:
    """This rank's shard of a tensor, or all of a plain one."""
    return tensor.to_local() if is_shard(tensor) else tensor


def whole(tensor: Any) -> Tensor:
    """All ranks' shards of a tensor, gathered, or a plain one."""
    return tensor.full_tensor() if is_shard(tensor) else tensor


def own_part(tensor: Tensor, like: Any) -> Tensor:
    """The rows of a whole tensor that this rank has of `like`. FSDP deals rows as `torch.chunk` does."""
    if not is_shard(like):
        return tensor
    rows = -(-len(tensor) // like.device_mesh.size())
    return tensor[rows * like.device_mesh.get_local_rank() :][:rows]


def first_element(tensor: Any) -> int:
    """The place of this rank's shard in the flattened whole tensor; 0 for a plain one."""
    if not is_shard(tensor):
        return 0
    rows = -(-len(tensor) // tensor.device_mesh.size())
    return rows * tensor.device_mesh.get_local_rank() * math.prod(tensor.shape[1:])


def shard(model: Any, kind: str, precision: Precision, ranks: Ranks) -> None:
    """Gives this rank its part of every parameter. It may be called again after memory ran out.

    Args:
        model: made `weightless`, so that no rank ever holds all of it. Its weights become zeros.
    """
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

    # Before `fully_shard`, which would move them itself, and cannot be repeated.
    for module in model.modules():
        for name, buffer in list(module.named_buffers(recurse=False)):
            setattr(module, name, buffer.to(kind))
    if not is_sharded(model):
        mesh = DeviceMesh.from_group(dist.distributed_c10d._get_default_group(), kind)  # pyright: ignore
        policy = MixedPrecisionPolicy(param_dtype=DTYPES[precision], reduce_dtype=torch.float32)
        for module in (*_units(model), model):
            unit: Any = fully_shard(module, mesh=mesh, mp_policy=policy)
            unit.set_custom_all_gather(_AllGather(ranks))
            unit.set_custom_reduce_scatter(_ReduceScatter(ranks))

    def on_device(tensor: Tensor) -> Tensor:
        return torch.zeros_like(tensor, device=kind) if tensor.is_meta else tensor

    model._apply(on_device)  # as `to_empty` does, but it would empty buffers too
    model._get_fsdp_state()._lazy_init()  # `reset_iter_state` fails if no pass has come as far as that


def _units(model: Any) -> list[nn.Module]:
    """The modules that are gathered one by one. The rest stays gathered during a pass."""
    names: set[str] = set(getattr(model, "_no_split_modules", None) or ())
    units = [module for module in model.modules() if type(module).__name__ in names]
    embedding = model.get_input_embeddings()
    is_tied = sum(each is embedding.weight for _, each in model.named_parameters(remove_duplicate=False)) > 1
    # Together with the head, its gradient would be the largest buffer of a step. FSDP wants inner modules first.
    return units[::-1] if is_tied or embedding in units else [embedding, *units[::-1]]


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
