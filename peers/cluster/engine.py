"""Presents a job's model and optimizers to `job.Gateway`. A stack with other tensors overrides `Engine.layers`.

This module also finds a rank's *boxes*, or rectangular shards, of a tensor. It reads and writes them as safetensors
itself, so that a site needs only torch.
"""

import json
import math
import mmap
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor, nn
from torch.distributed.checkpoint.metadata import ChunkStorageMetadata, TensorProperties, TensorStorageMetadata
from torch.distributed.checkpoint.planner_helpers import create_read_items_for_chunk_list
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

RowRanges = dict[str, list[int]]
"""The start and the stop along the first dimension, by the tensor's name."""
_FLOATS = {"F64": torch.float64, "F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}
_INTEGERS = {"I64": torch.int64, "I32": torch.int32, "I16": torch.int16, "I8": torch.int8, "U8": torch.uint8}
_DTYPES = _FLOATS | _INTEGERS | {"BOOL": torch.bool}
_HEADER_SIZE_BYTES = 8
_BLOCK_PREFIX = re.compile(r".*?\b\d+\.")
"""Matches a tensor's name up to the number of its block, such as "model.layers.3."."""


class Layer(NamedTuple):
    """A group of tensors that are converted together. All ranks that have it call its functions at the same time."""

    read: Callable[[], dict[str, Tensor]]
    """Returns this rank's tensors as the Hugging Face checkpoint has them. A tied tensor's names share one object."""
    trained: set[str]
    """The names of the tensors that the job trains."""
    write: Callable[[dict[str, Tensor]], None] | None = None
    """Takes the tensors back after they were changed in place. It is not needed if they are views of the weights."""


class Engine:
    """A model whose state dict has the checkpoint's names. Under pipeline parallelism, pass this rank's stages.

    Create it before the optimizers load a checkpoint, whose weight decay and momentum the run may have lowered.

    Args:
        token_losses: Takes L + 1 tokens in a vector on the CPU, and returns the losses of the last L, in nats.
        held_out: Returns the mean loss of each piece of the job's held-out text. Both functions run on all ranks, in
            evaluation mode and without gradients, and rank 0's result counts.
        precision: The lowest precision in the forward pass, which sets the tolerance of the gateway's loss check.
    """

    def __init__(
        self,
        model: nn.Module | Iterable[nn.Module],
        optimizer: Optimizer | Iterable[Optimizer],
        *,
        token_losses: Callable[[Tensor], Tensor | Sequence[float]] | None = None,
        held_out: Callable[[], Tensor | Sequence[float]] | None = None,
        precision: Literal["float32", "bfloat16"] = "float32",
    ) -> None:
        self.parts = nn.ModuleList([model] if isinstance(model, nn.Module) else model)
        self.optimizers = [optimizer] if isinstance(optimizer, Optimizer) else list(optimizer)
        self.token_losses = token_losses
        self.held_out = held_out
        self.precision = precision
        self._own_settings = [dict(group) for group in self._param_groups()]
        """The job's own settings of each parameter group, before the run has changed any."""
        self._stash: list[Tensor] | None = None

    def layers(self) -> dict[str, Layer]:
        """Return this rank's layers, under names that mean the same on all ranks."""
        by_block: dict[str, dict[str, Tensor]] = defaultdict(dict)
        for part in self.parts:
            for name, tensor in part.state_dict(keep_vars=True).items():
                if isinstance(tensor, Tensor):
                    prefix = _BLOCK_PREFIX.match(name)
                    by_block[prefix[0] if prefix else ""][name] = tensor

        layers: dict[str, Layer] = {}
        for key, tensors in by_block.items():
            trained = {name for name, tensor in tensors.items() if tensor.requires_grad}
            layers[key] = Layer(tensors.copy, trained)
        return layers

    def settle(self) -> None:
        """Prepare for work on the weights. FSDP may have kept gathered copies, which would hide a change."""
        for module in self.parts.modules():
            if isinstance(module, FSDPModule):
                module.reshard()

    def tune(self, rate: float, weight_decay_share: float, lag: float | None) -> None:
        """Set the next step's learning rate, and apply the run's limits to the job's own settings.

        Args:
            weight_decay_share: The factor for the job's own weight decay.
            lag: The maximum number of steps by which momentum may delay a gradient. None and 0 set no limit.
        """
        for group, own in zip(self._param_groups(), self._own_settings, strict=True):
            group["lr"] = rate
            if "weight_decay" in own:
                group["weight_decay"] = weight_decay_share * own["weight_decay"]

            # AdamW's momentum b lags by b / (1 - b) steps. Muon's is Nesterov's, and lags by b * b / (1 - b). The two
            # limits below are these equations solved for b.
            if "betas" in own:
                max_beta = lag / (1 + lag) if lag else 1
                group["betas"] = (min(own["betas"][0], max_beta), *own["betas"][1:])
            elif "momentum" in own:
                max_momentum = (math.sqrt(lag * (lag + 4)) - lag) / 2 if lag else 1
                group["momentum"] = min(own["momentum"], max_momentum)

    def reset(self) -> None:
        """Forget the optimizers' states."""
        for optimizer in self.optimizers:
            optimizer.state.clear()

    def stash(self) -> None:
        """Copy this rank's shards to the host's memory."""
        self._stash = [shard.to("cpu", copy=True) for shard in self._shards()]

    def restore(self) -> None:
        """Copy the stashed shards back into the model."""
        if self._stash is None:
            raise ValueError("nothing is stashed")
        for shard, stashed in zip(self._shards(), self._stash, strict=True):
            shard.copy_(stashed)
        self._stash = None

    def score(self, tokens: Sequence[int] | None) -> list[float]:
        """Return the losses of these tokens, or of the held-out text if `tokens` is None."""
        was_training = {module: module.training for module in self.parts.modules()}
        self.parts.eval()
        try:
            if tokens is not None and self.token_losses is not None:
                return list(map(float, self.token_losses(torch.tensor(tokens))))
            if tokens is None and self.held_out is not None:
                return list(map(float, self.held_out()))
            raise ValueError(f"pass {'held_out' if tokens is None else 'token_losses'} to the job's Engine")
        finally:
            for module, training in was_training.items():
                module.training = training
            self.settle()

    def _param_groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]

    def _shards(self) -> list[Tensor]:
        return [local_shard(tensor) for tensor in (*self.parts.parameters(), *self.parts.buffers())]


def local_shard(tensor: Tensor) -> Tensor:
    """Return a view of this rank's shard of a tensor."""
    return (tensor.to_local() if isinstance(tensor, DTensor) else tensor).detach()


def box_of(tensor: Tensor) -> ChunkStorageMetadata:
    """Return the offsets and sizes of this rank's shard in the whole tensor. A scalar counts as one row."""
    if isinstance(tensor, DTensor) and tensor.ndim:
        (box,) = tensor.__create_chunk_list__()
        return box
    return ChunkStorageMetadata(torch.Size([0] * max(1, tensor.ndim)), torch.Size(tensor.shape or [1]))


def boxes_in(tensors: dict[str, Tensor], rows: RowRanges) -> Iterator[tuple[str, Tensor, Sequence[int]]]:
    """Yield this rank's parts of some rows, each as the name, a view of the shard, and its offsets within the rows."""
    for name, tensor in tensors.items():
        if name not in rows:
            continue
        shard = torch.atleast_1d(local_shard(tensor))
        if not shard.numel():
            continue

        # Describe the rows as the only chunk of a checkpoint, and let torch intersect it with this rank's box.
        start, stop = rows[name]
        row_shape = tensor.shape[1:]
        chunk = ChunkStorageMetadata(torch.Size([start] + [0] * len(row_shape)), torch.Size([stop - start, *row_shape]))
        stored = TensorStorageMetadata(TensorProperties(), torch.Size(tensor.shape or [1]), [chunk])
        for item in create_read_items_for_chunk_list(name, stored, [box_of(tensor)]):
            yield name, shard[box_slices(item.dest_offsets, item.lengths)], item.storage_offsets


def box_slices(offsets: Sequence[int], lengths: Sequence[int]) -> tuple[slice, ...]:
    """Return the index that selects a box with these offsets and lengths."""
    return tuple(slice(start, start + length) for start, length in zip(offsets, lengths, strict=True))


def encode_boxes(boxes: Sequence[tuple[str, Tensor, Sequence[int]]]) -> bytearray:
    """Encode the result of `boxes_in` as a file, as the Hugging Face writer of `torch.distributed.checkpoint` would."""
    sharding = json.dumps({name: {"saved_offsets": offsets} for name, _, offsets in boxes})
    fields: dict[str, Any] = {"__metadata__": {"format": "pt", "DCP_SHARDING_INFO": sharding}}
    dtype_names = {dtype: name for name, dtype in _DTYPES.items()}
    data_bytes = 0
    for name, box, _ in sorted(boxes, key=lambda entry: -entry[1].itemsize):  # widest first, so that all are aligned
        data_offsets = [data_bytes, data_bytes + box.nbytes]
        fields[name] = {"dtype": dtype_names[box.dtype], "shape": box.shape, "data_offsets": data_offsets}
        data_bytes += box.nbytes

    text = json.dumps(fields).encode()
    text += b" " * (-len(text) % _HEADER_SIZE_BYTES)
    header = len(text).to_bytes(_HEADER_SIZE_BYTES, "little") + text
    content = bytearray(len(header) + data_bytes)
    content[: len(header)] = header

    views = _tensor_views(content)
    for name, box, _ in boxes:
        views[name].copy_(box)
    return content


def map_safetensors(path: Path) -> dict[str, Tensor]:
    """Map a safetensors file, so that a rank reads only the pages of its boxes. Raises OSError or ValueError."""
    with path.open("rb") as file:
        try:
            return _tensor_views(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY))
        except ValueError as error:
            raise ValueError(f"{path} is damaged: {error}") from None


def _tensor_views(content: bytearray | mmap.mmap) -> dict[str, Tensor]:
    """Return views of the tensors in a safetensors file. Raises ValueError if it is damaged.

    The format has no checksum, so damage shows only in tensors that do not cover the data exactly once.
    """
    header, data_offset = _parse_header(content)
    extents = sorted((*_byte_range(name, entry), name) for name, entry in header.items() if name != "__metadata__")
    data = torch.frombuffer(content, dtype=torch.uint8)[data_offset:]
    named_bytes = extents[-1][1] if extents else 0
    if named_bytes != len(data):
        raise ValueError(f"it has {len(data)} bytes of data, and its header names {named_bytes}")

    views: dict[str, Tensor] = {}
    previous_stop = 0
    for start, stop, name in extents:
        if start != previous_stop:
            raise ValueError(f"{name} overlaps another tensor, or follows a gap")
        try:
            views[name] = data[start:stop].view(_DTYPES[header[name]["dtype"]]).view(header[name]["shape"])
        except RuntimeError as error:
            raise ValueError(f"{name} cannot be mapped: {error}") from None
        previous_stop = stop
    return views


def _parse_header(content: bytearray | mmap.mmap) -> tuple[dict[str, Any], int]:
    """Return a safetensors file's header, and the offset of the data after it."""
    data_offset = _HEADER_SIZE_BYTES + int.from_bytes(content[:_HEADER_SIZE_BYTES], "little")
    if data_offset > len(content):
        raise ValueError("it ends inside its header")
    try:
        header = json.loads(content[_HEADER_SIZE_BYTES:data_offset].decode())
    except (ValueError, RecursionError) as error:
        raise ValueError(f"its header is no JSON: {error}") from None
    if not isinstance(header, dict):
        raise ValueError("its header is no JSON object")
    return header, data_offset


def _byte_range(name: str, entry: Any) -> tuple[int, int]:
    """Validate a tensor's entry in a header, and return the start and stop of its bytes."""
    match entry:
        case {"dtype": str(dtype), "shape": list(shape), "data_offsets": [start, stop]} if dtype in _DTYPES:
            # Slices and `view` would give a meaning to negative numbers.
            are_counts = all(type(value) is int and value >= 0 for value in (start, stop, *shape))
            if are_counts and math.prod(filter(None, shape)) < 2**63:  # an empty tensor has strides too
                size_bytes = _DTYPES[dtype].itemsize * math.prod(shape)
                if stop - start != size_bytes:
                    raise ValueError(f"{name} has {stop - start} bytes, and its shape needs {size_bytes}")
                return start, stop
        case _:
            pass
    raise ValueError(f"{name} has no valid dtype, shape and data_offsets: {entry!s:.200}")
