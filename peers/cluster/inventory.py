"""Lists the tensors that the ranks of a job hold together, and checks them against those of the run.

A rank holds a *box*, or rectangular shard, of each tensor in its pipeline stage. Under data parallelism, several ranks
have *replicas* of the same box, and only one of them should save it when the gateway asks for the weights.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch.distributed.checkpoint.metadata import ChunkStorageMetadata

from .boxes import box_of
from .engine import Engine
from .ranks import OrderError, RankGroup

_MAX_PADDING_ROWS = 64
"""Padding for tensor parallelism adds fewer rows than there are ranks."""


class TensorInfo(NamedTuple):
    """The description of one of the job's tensors. Tied tensors have the same `first_name`."""

    layer: str
    name: str
    first_name: str
    shape: tuple[int, ...]
    dtype: torch.dtype
    is_trained: bool


def survey_tensors(
    engine: Engine, ranks: RankGroup
) -> tuple[list[TensorInfo], dict[str, ChunkStorageMetadata], set[str]]:
    """Return the tensors of all ranks, this rank's boxes by name, and the names of those that it saves."""
    engine.settle()
    own_boxes: list[tuple[TensorInfo, ChunkStorageMetadata]] = []
    for key, layer in engine.layers().items():
        first_names: dict[int, str] = {}
        for name, tensor in layer.read().items():
            first_name = first_names.setdefault(id(tensor), name)
            info = TensorInfo(key, name, first_name, tuple(tensor.shape), tensor.dtype, name in layer.trained)
            own_boxes.append((info, box_of(tensor)))

    # Only rank 0 receives the boxes. It finds the ranks that have replicas of the same box.
    infos: dict[TensorInfo, None] = {}  # a set that keeps its order
    holders_by_box: dict[tuple[str, object, object], list[int]] = defaultdict(list)
    for rank, boxes in enumerate(ranks.gather(own_boxes)):
        for info, box in boxes:
            infos[info] = None
            holders_by_box[info.name, box.offsets, box.sizes].append(rank)

    # Those ranks take turns at saving, which spreads the work.
    names_by_rank = [set[str]() for _ in range(ranks.size)]
    for turn, ((name, _, _), holders) in enumerate(holders_by_box.items()):
        names_by_rank[holders[turn % len(holders)]].add(name)
    boxes_by_name = {info.name: box for info, box in own_boxes}
    return ranks.broadcast(list(infos)), boxes_by_name, ranks.broadcast(names_by_rank)[ranks.rank]


def check_tensors(tensors: Sequence[TensorInfo], shapes: dict[str, list[int]], fixed: set[str]) -> None:
    """Check that the job has the run's tensors, and trains no others. Raises OrderError.

    Args:
        shapes: The shapes of the run's tensors, by name.
        fixed: The names of those among them that must not be trained.
    """
    advice = "compare its model with model/config.json in the folder"
    missing = shapes.keys() - {info.name for info in tensors}
    if missing:
        raise OrderError(f"it lacks {len(missing)} of the run's tensors, such as {min(missing)}: {advice}")

    # The run knows a tied tensor under only one of its names.
    name_in_run = {info.first_name: info.name for info in tensors if info.name in shapes}
    for _, name, first_name, shape, dtype, is_trained in tensors:
        if is_trained and (name in fixed or first_name not in name_in_run):
            raise OrderError(f"it trains {name}, and the run does not: {advice}")
        if name not in shapes:
            continue
        if name_in_run[first_name] != name:
            raise OrderError(f"it ties {name} to {name_in_run[first_name]}, and the run does not: {advice}")
        if list(shape) != shapes[name]:
            remedy = _padding_remedy(name, list(shape), shapes[name]) or advice
            raise OrderError(f"its {name} has the shape {list(shape)}, and the run's has {shapes[name]}: {remedy}")
        if name not in fixed and dtype != torch.float32:
            raise OrderError(f"it holds {name} in {dtype}, which loses small steps: keep master weights in float32")


def _padding_remedy(name: str, shape: list[int], run_shape: list[int]) -> str | None:
    """Return the remedy for an embedding or head whose only fault is a few extra rows, or None for other mismatches."""
    if not (name.endswith(("embed_tokens.weight", "lm_head.weight")) and len(shape) == len(run_shape) == 2):
        return None
    vocabulary = run_shape[0]
    extra_rows = shape[0] - vocabulary
    if shape[1] != run_shape[1] or not 0 < extra_rows < _MAX_PADDING_ROWS:
        return None
    return (
        f"if its config has the run's vocabulary of {vocabulary}, tensor parallelism has padded it. Choose a tensor "
        f"parallel degree that divides {vocabulary}, or set spmd_backend=partial_dtensor in torchtitan"
    )
