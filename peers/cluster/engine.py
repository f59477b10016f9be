"""Shows a job's model and optimizers to `job.Gateway`. A stack with other tensors overrides `Engine.layers`.

It also finds a rank's boxes of a tensor, and reads and writes them as safetensors, so that a site needs only torch.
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

Rows = dict[str, list[int]]
"""The start and the stop along the first dimension, by the tensor's name."""
_FLOATS = {"F64": torch.float64, "F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}
_INTEGERS = {"I64": torch.int64, "I32": torch.int32, "I16": torch.int16, "I8": torch.int8, "U8": torch.uint8}
_DTYPES = _FLOATS | _INTEGERS | {"BOOL": torch.bool}


class Layer(NamedTuple):
    """Tensors that are converted together. All ranks that have a layer call its functions at the same time."""

    read: Callable[[], dict[str, Tensor]]
    """This rank's tensors as the Hugging Face checkpoint has them. The names of a tied tensor share one object."""
    trained: set[str]
    write: Callable[[dict[str, Tensor]], None] | None = None
    """Takes them back, after they were changed in place. Views of the weights need none."""


class Engine:
    """A model whose state dict has the checkpoint's names. Under pipeline parallelism, pass this rank's stages.

    Make it before the optimizers load a checkpoint, which has the weight decay and momentum that the run has lowered.

    Args:
        token_losses: takes L + 1 tokens in a vector on the CPU, and returns the losses of the last L, in nats.
        held_out: returns the mean loss of each piece of the job's held-out text. Both run on all ranks, in evaluation
            mode and without gradients, and rank 0's result counts.
        precision: the lowest precision in the forward pass, which sets the tolerance of the gateway's loss check.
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
        self.token_losses, self.held_out, self.precision = token_losses, held_out, precision
        self._own_settings = [dict(group) for each in self.optimizers for group in each.param_groups]
        self._stash: list[Tensor] | None = None

    def layers(self) -> dict[str, Layer]:
        """This rank's layers, under names that mean the same on all ranks."""
        found: dict[str, dict[str, Tensor]] = defaultdict(dict)
        for part in self.parts:
            for name, each in part.state_dict(keep_vars=True).items():
                if isinstance(each, Tensor):
                    found[block[0] if (block := re.match(r".*?\b\d+\.", name)) else ""][name] = each
        return {
            key: Layer(tensors.copy, {name for name, each in tensors.items() if each.requires_grad})
            for key, tensors in found.items()
        }

    def settle(self) -> None:
        """Prepares for work on the weights. FSDP may have kept gathered copies, which would hide a change."""
        for module in self.parts.modules():
            if isinstance(module, FSDPModule):
                module.reshard()

    def tune(self, rate: float, weight_decay_share: float, lag: float | None) -> None:
        """Sets the next step's learning rate and weight decay, and limits the steps by which its momentum lags."""
        groups = (group for each in self.optimizers for group in each.param_groups)
        for group, own in zip(groups, self._own_settings, strict=True):
            group["lr"] = rate
            if "weight_decay" in own:
                group["weight_decay"] = weight_decay_share * own["weight_decay"]
            # AdamW's momentum b lags by b / (1 - b) steps. Muon's is Nesterov's, and lags by b * b / (1 - b).
            if "betas" in own:
                group["betas"] = min(own["betas"][0], lag / (1 + lag) if lag else 1), *own["betas"][1:]
            elif "momentum" in own:
                group["momentum"] = min(own["momentum"], (math.sqrt(lag * (lag + 4)) - lag) / 2 if lag else 1)

    def reset(self) -> None:
        for each in self.optimizers:
            each.state.clear()

    def stash(self) -> None:
        """Copies this rank's shards to the host's memory."""
        self._stash = [each.to("cpu", copy=True) for each in self._shards()]

    def restore(self) -> None:
        if self._stash is None:
            raise ValueError("nothing is stashed")
        for each, kept in zip(self._shards(), self._stash, strict=True):
            each.copy_(kept)
        self._stash = None

    def score(self, tokens: Sequence[int] | None) -> list[float]:
        """The losses of these tokens, or of the held-out text."""
        modes = {module: module.training for module in self.parts.modules()}
        self.parts.eval()
        try:
            if tokens is not None and self.token_losses is not None:
                return list(map(float, self.token_losses(torch.tensor(tokens))))
            if tokens is None and self.held_out is not None:
                return list(map(float, self.held_out()))
            raise ValueError(f"pass {'held_out' if tokens is None else 'token_losses'} to the job's Engine")
        finally:
            for module, mode in modes.items():
                module.training = mode
            self.settle()

    def _shards(self) -> list[Tensor]:
        return [local(each) for each in (*self.parts.parameters(), *self.parts.buffers())]


def local(tensor: Tensor) -> Tensor:
    """A view of this rank's shard."""
    return (tensor.to_local() if isinstance(tensor, DTensor) else tensor).detach()


def box_of(tensor: Tensor) -> ChunkStorageMetadata:
    """The place of this rank's shard in the whole tensor."""
    if isinstance(tensor, DTensor) and tensor.ndim:
        (box,) = tensor.__create_chunk_list__()
        return box
    return ChunkStorageMetadata(torch.Size([0] * max(1, tensor.ndim)), torch.Size(tensor.shape or [1]))


def boxes_in(tensors: dict[str, Tensor], rows: Rows) -> Iterator[tuple[str, Tensor, Sequence[int]]]:
    """This rank's parts of some rows: the name, a view of the shard, and its offsets within those rows."""
    for name, tensor in tensors.items():
        if name in rows and (shard := torch.atleast_1d(local(tensor))).numel():
            (start, stop), rest = rows[name], tensor.shape[1:]
            ordered = ChunkStorageMetadata(torch.Size([start] + [0] * len(rest)), torch.Size([stop - start, *rest]))
            stored = TensorStorageMetadata(TensorProperties(), torch.Size(tensor.shape or [1]), [ordered])
            for item in create_read_items_for_chunk_list(name, stored, [box_of(tensor)]):
                yield name, shard[slices(item.dest_offsets, item.lengths)], item.storage_offsets


def slices(offsets: Sequence[int], lengths: Sequence[int]) -> tuple[slice, ...]:
    return tuple(slice(start, start + length) for start, length in zip(offsets, lengths, strict=True))


def save(boxes: Sequence[tuple[str, Tensor, Sequence[int]]]) -> bytearray:
    """A file of `boxes_in`, as the Hugging Face writer of `torch.distributed.checkpoint` makes it."""
    sharding = json.dumps({name: {"saved_offsets": offsets} for name, _, offsets in boxes})
    fields: dict[str, Any] = {"__metadata__": {"format": "pt", "DCP_SHARDING_INFO": sharding}}
    words, end = {dtype: word for word, dtype in _DTYPES.items()}, 0
    for name, box, _ in sorted(boxes, key=lambda each: -each[1].itemsize):  # so that all are aligned
        fields[name] = {"dtype": words[box.dtype], "shape": box.shape, "data_offsets": [end, end := end + box.nbytes]}
    header = (text := json.dumps(fields).encode()) + b" " * (-len(text) % 8)
    content = bytearray(8 + len(header) + end)
    content[: 8 + len(header)] = len(header).to_bytes(8, "little") + header
    places = _views(content)
    for name, box, _ in boxes:
        places[name].copy_(box)
    return content


def load(path: Path) -> dict[str, Tensor]:
    """Maps a file, so that a rank reads only the pages of its boxes. Raises OSError or ValueError."""
    with path.open("rb") as file:
        try:
            return _views(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY))
        except ValueError as error:
            raise ValueError(f"{path} is damaged: {error}") from None


def _views(content: bytearray | mmap.mmap) -> dict[str, Tensor]:
    """The format has no checksum, so damage shows only in tensors that do not cover the data exactly once."""
    if (first := 8 + int.from_bytes(content[:8], "little")) > len(content):
        raise ValueError("it ends inside its header")
    try:
        header = json.loads(content[8:first].decode())
    except (ValueError, RecursionError) as error:
        raise ValueError(f"its header is no JSON: {error}") from None
    if not isinstance(header, dict):
        raise ValueError("its header is no JSON object")
    extents = sorted((*_extent(name, entry), name) for name, entry in header.items() if name != "__metadata__")
    data, views, end = torch.frombuffer(content, dtype=torch.uint8)[first:], dict[str, Tensor](), 0
    if (named_bytes := extents[-1][1] if extents else 0) != len(data):
        raise ValueError(f"it has {len(data)} bytes of data, and its header names {named_bytes}")
    for start, stop, name in extents:
        if start != end:
            raise ValueError(f"{name} overlaps another tensor, or follows a gap")
        try:
            views[name], end = data[start:stop].view(_DTYPES[header[name]["dtype"]]).view(header[name]["shape"]), stop
        except RuntimeError as error:
            raise ValueError(f"{name} cannot be mapped: {error}") from None
    return views


def _extent(name: str, entry: Any) -> tuple[int, int]:
    """A tensor's start and stop in bytes. Slices and `view` would give a meaning to negative numbers."""
    match entry:
        case {"dtype": str(word), "shape": list(shape), "data_offsets": [start, stop]} if word in _DTYPES:
            are_counts = all(type(each) is int and each >= 0 for each in (start, stop, *shape))
            if are_counts and math.prod(filter(None, shape)) < 2**63:  # an empty tensor has strides too
                if stop - start != (size_bytes := _DTYPES[word].itemsize * math.prod(shape)):
                    raise ValueError(f"{name} has {stop - start} bytes, and its shape needs {size_bytes}")
                return start, stop
        case _:
            pass
    raise ValueError(f"{name} has no valid dtype, shape and data_offsets: {entry!s:.200}")
