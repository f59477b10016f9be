"""Checks that a loop has loaded the charter's frozen weights, by comparing a few values of each tensor.

In a run that trains an adapter, the founder samples these values into a *sketch*, which travels with the model's files,
so that a loop needs no second copy of the weights. The check catches mistakes, such as loading a base model instead of
its instruction-tuned twin. It misses changes to unsampled values, and changes to quantised layers that are as small as
their rounding.

Shapes: every tensor is viewed as a matrix whose rows are its last dimension. A sample has R rows and C columns of it.
"""

import math
from collections.abc import Collection
from typing import Annotated, Any

import msgspec
import numpy as np
import torch
from torch import Tensor, nn

from swarm.diloco.local_parameters import NO_LOCAL_PARAMETERS, LocalParameters
from swarm.diloco.model_names import nested_models, plain_name
from swarm.errors import ModelError
from swarm.text.escaping import printable
from swarm.vector.flatten import named_parameters

SKETCH_NAME = "frozen.sketch"
_SAMPLE_ROWS = 8
_SAMPLE_COLUMNS = 16
# Rounding to bfloat16 or float16 stays within these tolerances.
_RELATIVE_TOLERANCE = 2**-7
_ABSOLUTE_TOLERANCE = 1e-6
QUANTISED_ERROR = 0.5
"""The maximum relative error of a quantised layer's values. Unrelated weights have an error of 1.4."""
_PROBE_INPUT = 1024.0
"""The size of the inputs that probe a layer. It is large, so that a large bias does not swamp the weights' digits."""
_Size = Annotated[int, msgspec.Meta(ge=1, le=2**24)]


class _Sample(msgspec.Struct, frozen=True, array_like=True):
    """The sampled values of one tensor."""

    shape: tuple[_Size, ...]
    is_transposed: bool
    """Whether this is a linear layer with a row for each input, as in GPT-2."""
    values: bytes
    """Little-endian float32 [R, C]."""


def make_sketch(model: nn.Module, transposed: Collection[str] = ()) -> bytes:
    """Return the sketch of a model without an adapter. `transposed` names the matrices with a row for each input."""
    samples: dict[str, _Sample] = {}
    for name, parameter in named_parameters(model).items():
        if parameter.numel():
            values = _read_sample(parameter).numpy().astype("<f4").tobytes()
            samples[name] = _Sample(tuple(parameter.shape), name in transposed, values)
    return msgspec.msgpack.encode(samples)


def check_frozen(model: nn.Module, sketch: bytes, origin: str, local: LocalParameters = NO_LOCAL_PARAMETERS) -> None:
    """Check a model against the sketch of the model named `origin`, except what it trains locally. All ranks call this.

    Raises:
        ModelError: The sketch is malformed, or the model lacks one of its tensors or has other values in it.
    """
    try:
        samples = msgspec.msgpack.decode(sketch, type=dict[str, _Sample])
    except msgspec.DecodeError:
        raise ModelError(f"the run's {SKETCH_NAME} is malformed: its founder must found it again") from None

    # The sketched model may be inside wrappers.
    model = max(nested_models(model), key=lambda inner: len(samples.keys() & _plain_parameters(inner)))
    tensors = _plain_parameters(model)
    # An adapted layer and its base layer have the same plain name. The base layer comes later, so it is the one kept.
    layers = {plain_name(name): module for name, module in model.named_modules(remove_duplicate=False)}
    readable_dtypes = [tensor.dtype for tensor in tensors.values() if _is_readable(tensor)]
    input_dtype = readable_dtypes[0] if readable_dtypes else torch.float32

    faults: list[str] = []
    for name, sample in samples.items():
        tensor = tensors.get(name)
        # A local module may also have replaced the tensor, as peft's `modules_to_save` does.
        is_retrained = local.matches(name) if tensor is None else tensor in local and tensor.requires_grad
        if is_retrained:
            continue
        fault = _describe_fault(sample, tensor, layers.get(name.removesuffix(".weight")), input_dtype)
        if fault:
            faults.append(f"{printable(name)} {fault}")
    if faults:
        raise ModelError(
            f"the model has other frozen weights than the charter's: {faults[0]} ({len(faults):,} of {len(samples):,} "
            f"tensors differ). Load {origin}, or the folder that swarm.frozen_folder(run) returns"
        )


def _plain_parameters(model: nn.Module) -> dict[str, nn.Parameter]:
    return {plain_name(name): tensor for name, tensor in model.named_parameters(remove_duplicate=False)}


def _describe_fault(sample: _Sample, tensor: Tensor | None, layer: nn.Module | None, input_dtype: torch.dtype) -> str:
    """Describe how a tensor differs from its sample, or return "". An unreadable one is probed through its layer."""
    rows_R, columns_C = _sample_positions(sample.shape)
    if len(sample.values) != 4 * len(rows_R) * len(columns_C):
        return "has a malformed sample"
    expected_RC = torch.from_numpy(np.frombuffer(sample.values, "<f4").astype(np.float32)).view(len(rows_R), -1)

    if tensor is not None and _is_readable(tensor):
        if tuple(tensor.shape) != sample.shape:
            return f"has the shape {list(tensor.shape)}, not {list(sample.shape)}"
        is_same = torch.allclose(_read_sample(tensor), expected_RC, rtol=_RELATIVE_TOLERANCE, atol=_ABSOLUTE_TOLERANCE)
    elif layer is None or len(sample.shape) != 2:
        return "is missing" if tensor is None else "is stored in a form that cannot be checked"
    else:
        try:
            error_RC = _probe_sample(layer, sample, input_dtype) - expected_RC
            is_same = error_RC.norm() <= QUANTISED_ERROR * expected_RC.norm()
        except RuntimeError, IndexError, TypeError:
            return f"is no linear layer of the shape {list(sample.shape)}"
    return "" if is_same else "has other values"


def _is_readable(tensor: Tensor) -> bool:
    """Return whether a tensor holds its values directly, instead of being quantised or offloaded."""
    # bitsandbytes may keep its codes in a floating-point type. Offloaded weights are present only during a pass.
    is_quantised = tensor.element_size() == 1 or hasattr(tensor, "quant_state")
    return tensor.is_floating_point() and not is_quantised and not tensor.is_meta


def _sample_positions(shape: tuple[int, ...]) -> tuple[list[int], list[int]]:
    """Return the evenly spaced rows and columns that are sampled from a tensor of this shape."""

    def spread(size: int, max_count: int) -> list[int]:
        count = min(size, max_count)
        return [(2 * number + 1) * size // (2 * count) for number in range(count)]

    return spread(math.prod(shape[:-1]), _SAMPLE_ROWS), spread(math.prod(shape[-1:]), _SAMPLE_COLUMNS)


def _read_sample(tensor: Any) -> Tensor:
    """Return the sampled values of a tensor, which may be sharded, as float32 [R, C]."""
    rows_R, columns_C = _sample_positions(tuple(tensor.shape))
    full = tensor.detach().full_tensor() if hasattr(tensor, "to_local") else tensor.detach()
    matrix = full.reshape(-1, math.prod(tensor.shape[-1:]))
    return matrix[rows_R].cpu()[:, columns_C].float()


def _probe_sample(layer: nn.Module, sample: _Sample, input_dtype: torch.dtype) -> Tensor:
    """Return the sampled weights of a linear layer as float32 [R, C], by feeding it one-hot inputs.

    This works for every kind of quantised weights, because it needs only the layer's forward pass.
    """
    rows_R, columns_C = _sample_positions(sample.shape)
    if sample.is_transposed:
        inputs = rows_R
        outputs = columns_C
        input_features = sample.shape[0]
    else:
        inputs = columns_C
        outputs = rows_R
        input_features = sample.shape[1]

    # The extra last row is all zeros, and so measures the bias.
    batch = torch.zeros(len(inputs) + 1, input_features, dtype=input_dtype)
    batch[range(len(inputs)), inputs] = _PROBE_INPUT
    devices = [tensor.device for tensor in (*layer.parameters(), *layer.buffers()) if not tensor.is_meta]
    batch = batch.to(devices[0] if devices else "cpu")

    # Given an input that needs no gradient, bitsandbytes may repack its weights on a CPU, for inference only.
    responses = layer(batch.requires_grad_()).detach().cpu().float()[:, outputs]
    weights = (responses[:-1] - responses[-1]) / _PROBE_INPUT
    return weights if sample.is_transposed else weights.T
