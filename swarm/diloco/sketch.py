"""Tells whether a loop has loaded the charter's frozen weights, by a few values of each tensor.

The founder takes the values, and they travel among the model's files. So a loop needs no second copy of the weights.
The check finds mistakes, such as a base model in place of its instruction-tuned twin. It misses changes to other
values, and changes to quantised layers that are as small as their rounding.

Shapes: a tensor counts as a matrix whose rows have its last dimension. R of its rows cross C of its columns.
"""

import math
from collections.abc import Collection
from typing import Annotated, Any

import msgspec
import numpy as np
import torch
from torch import Tensor, nn

from swarm.diloco.parameters import plain_name
from swarm.errors import ModelError
from swarm.text.escaping import printable
from swarm.vector.flatten import named_parameters

SKETCH_NAME = "frozen.sketch"
_ROWS, _COLUMNS = 8, 16
_ROUNDING, _SMALLEST = 2**-7, 1e-6
"""A value may differ by this share, plus this much: rounding to bfloat16 and to float16 stay within that."""
QUANTISED_ERROR = 0.5
"""The most relative error of a quantised layer's values. Unrelated weights have 1.4."""
_PROBE = 1024.0
"""Inputs of this size keep the weights' digits beside a large bias."""
_Size = Annotated[int, msgspec.Meta(ge=1, le=2**24)]


class _Sample(msgspec.Struct, frozen=True, array_like=True):
    shape: tuple[_Size, ...]
    is_transposed: bool
    """Whether a linear layer has a row for each input, as GPT-2's do."""
    values: bytes
    """Little-endian float32 [R, C]."""


def make_sketch(model: nn.Module, transposed: Collection[str] = ()) -> bytes:
    """The sketch of a model without an adapter. `transposed` names the matrices with a row for each input."""
    samples = {
        name: _Sample(tuple(each.shape), name in transposed, _read(each).numpy().astype("<f4").tobytes())
        for name, each in named_parameters(model).items()
        if each.numel()
    }
    return msgspec.msgpack.encode(samples)


def check_frozen(model: nn.Module, sketch: bytes, origin: str) -> None:
    """Raises ModelError if the model lacks a tensor of the sketch, or has other values in it. All ranks call this."""
    try:
        samples = msgspec.msgpack.decode(sketch, type=dict[str, _Sample])
    except msgspec.DecodeError:
        raise ModelError(f"the run's {SKETCH_NAME} is malformed: its founder must found it again") from None
    tensors = {plain_name(name): each for name, each in model.named_parameters(remove_duplicate=False)}
    # An adapted layer comes before its base layer, which replaces it here.
    layers = {plain_name(name): each for name, each in model.named_modules(remove_duplicate=False)}
    dtype = next((each.dtype for each in tensors.values() if _is_plain(each)), torch.float32)
    faults = [
        f"{printable(name)} {fault}"
        for name, sample in samples.items()
        if (fault := _fault(sample, tensors.get(name), layers.get(name.removesuffix(".weight")), dtype))
    ]
    if faults:
        raise ModelError(
            f"the model has other frozen weights than the charter's: {faults[0]} ({len(faults):,} of {len(samples):,} "
            f"tensors differ). Load {origin}, or the folder that swarm.frozen_folder(run) returns"
        )


def _fault(sample: _Sample, tensor: Tensor | None, layer: nn.Module | None, dtype: torch.dtype) -> str:
    rows_R, columns_C = _crossing(sample.shape)
    if len(sample.values) != 4 * len(rows_R) * len(columns_C):
        return "has a malformed sample"
    due_RC = torch.from_numpy(np.frombuffer(sample.values, "<f4").astype(np.float32)).view(len(rows_R), -1)
    if tensor is not None and _is_plain(tensor):
        if tuple(tensor.shape) != sample.shape:
            return f"has the shape {list(tensor.shape)}, not {list(sample.shape)}"
        is_same = torch.allclose(_read(tensor), due_RC, rtol=_ROUNDING, atol=_SMALLEST)
    elif layer is None or len(sample.shape) != 2:
        return "is missing" if tensor is None else "is stored in a form that cannot be checked"
    else:
        try:
            is_same = (_probed(layer, sample, dtype) - due_RC).norm() <= QUANTISED_ERROR * due_RC.norm()
        except (RuntimeError, IndexError, TypeError):
            return f"is no linear layer of the shape {list(sample.shape)}"
    return "" if is_same else "has other values"


def _is_plain(tensor: Tensor) -> bool:
    """bitsandbytes may keep its codes in a floating-point type. Offloaded weights are there only during a pass."""
    is_coded = tensor.element_size() == 1 or hasattr(tensor, "quant_state")
    return tensor.is_floating_point() and not is_coded and not tensor.is_meta


def _crossing(shape: tuple[int, ...]) -> tuple[list[int], list[int]]:
    def spread(size: int, most: int) -> list[int]:
        count = min(size, most)
        return [(2 * number + 1) * size // (2 * count) for number in range(count)]

    return spread(math.prod(shape[:-1]), _ROWS), spread(math.prod(shape[-1:]), _COLUMNS)


def _read(tensor: Any) -> Tensor:
    """Float32 [R, C]."""
    rows_R, columns_C = _crossing(tuple(tensor.shape))
    whole = tensor.detach().full_tensor() if hasattr(tensor, "to_local") else tensor.detach()
    return whole.reshape(-1, math.prod(tensor.shape[-1:]))[rows_R].cpu()[:, columns_C].float()


def _probed(layer: nn.Module, sample: _Sample, dtype: torch.dtype) -> Tensor:
    """Float32 [R, C], from a linear layer's answers to single inputs. This reads every kind of quantised weights."""
    rows_R, columns_C = _crossing(sample.shape)
    inputs, outputs = (rows_R, columns_C) if sample.is_transposed else (columns_C, rows_R)
    single = torch.zeros(len(inputs) + 1, sample.shape[0 if sample.is_transposed else 1], dtype=dtype)
    single[range(len(inputs)), inputs] = _PROBE
    device = next((each.device for each in (*layer.parameters(), *layer.buffers()) if not each.is_meta), "cpu")
    # With an input that needs no gradient, bitsandbytes may repack its weights on a CPU, for inference alone.
    answers = layer(single.to(device).requires_grad_()).detach().cpu().float()[:, outputs]
    found = (answers[:-1] - answers[-1]) / _PROBE
    return found if sample.is_transposed else found.T
