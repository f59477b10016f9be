"""Copies one parameter's optimizer state piece by piece, also into another form.

    form            AdamW                                           Muon
    torch           exp_avg, exp_avg_sq                             momentum_buffer
    bitsandbytes    state1, state2; in 8 bits with absmax, qmap
    lean            ratio, root (peers.training.lean.moments)       momentum

Conversions are computed on the CPU, so they take none of a device's memory.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from peers.training.lean.moments import Moment, block_size, read_adamw, write_adamw
from peers.training.lean.rounding import Noise
from peers.training.sharding import first_element, local

_ELEMENTS_AT_ONCE = 2**18
_BITSANDBYTES_BLOCK = 256
_FORMS = {
    "exp_avg": ("exp_avg", "exp_avg_sq"),
    "state1": ("state1", "state2"),
    "ratio_codes": ("ratio", "root"),
    "momentum_buffer": ("momentum_buffer",),
    "momentum_codes": ("momentum",),
}
"""The names of the moments, by a key that only this form has."""


class Source(NamedTuple):
    """A tensor of a state, in memory or in a file."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    read: Callable[[int, int], Tensor]
    """Flattened elements from the first to before the second, or to the end, on the CPU."""


Sources = Mapping[str, Source | int | float]


def sources_of(state: Mapping[str, Any]) -> Sources:
    """A state in memory."""

    def source(tensor: Tensor) -> Source:
        def read(first: int, stop: int) -> Tensor:
            return tensor.reshape(-1)[first:stop].cpu()

        return Source(tuple(tensor.shape), tensor.dtype, read)

    return {key: source(each) if isinstance(each, Tensor) else each for key, each in state.items()}


def moments_of(state: Mapping[str, object]) -> tuple[str, ...]:
    """The names of a state's moments: AdamW has two, Muon one. Raises ValueError."""
    if (found := next((names for key, names in _FORMS.items() if key in state), None)) is None:
        raise ValueError("a state without moments")
    return found


def is_lean_state(state: Mapping[str, object]) -> bool:
    return any(key.endswith("_codes") for key in state)


def fill(state: dict[str, Any], sources: Sources, parameter: Tensor, noise: Noise) -> None:
    """Overwrites a parameter's allocated state, or this rank's shard of it. `noise` is on the CPU.

    Raises:
        ValueError, KeyError: the sources are no state of this parameter and optimizer.
    """
    ours, theirs = moments_of(state), moments_of(sources)
    if len(ours) != len(theirs):
        raise ValueError("a state of another optimizer")
    if ours == theirs:
        _copy(state, sources, parameter)
    else:
        block = block_size(parameter) if is_lean_state(state) else _BITSANDBYTES_BLOCK
        for first, stop in _ranges(local(parameter).numel(), block):
            offset = first_element(parameter)
            _write(state, first, _read(sources, offset + first, offset + stop), noise)
    step = sources.get("step", 0)  # torch's Muon counts none
    count = int(step.read(0, 1) if isinstance(step, Source) else step)
    if isinstance(state.get("step"), Tensor):
        state["step"].fill_(count)
    elif "step" in state:
        state["step"] = count


def _ranges(elements: int, block: int = 1) -> Iterator[tuple[int, int]]:
    most = max(1, _ELEMENTS_AT_ONCE // block) * block
    return ((first, min(first + most, elements)) for first in range(0, elements, most))


def _copy(state: dict[str, Any], sources: Sources, parameter: Tensor) -> None:
    if missing := state.keys() - sources.keys():
        raise KeyError(missing.pop())
    for key, source in sources.items():
        if not isinstance(source, Source) or key == "step":
            continue
        made = state.get(key)
        if made is None or (made.shape, made.dtype) != (source.shape, source.dtype):
            if "qmap1" not in sources or (made is not None and made.shape != source.shape):
                raise ValueError(f"{key} of another shape or type")
            # The 8-bit states that a release stored for embeddings: bitsandbytes goes on with them.
            made = state[key] = torch.empty(source.shape, dtype=source.dtype, device=parameter.device)
        offset, flat = first_element(made), local(made).view(-1)
        for first, stop in _ranges(len(flat)):
            flat[first:stop].copy_(source.read(offset + first, offset + stop))


def _read(sources: Sources, first: int, stop: int) -> tuple[Tensor, ...]:
    """Some elements of the moments as torch has them, in new float32 tensors."""
    tensors, names = {key: each for key, each in sources.items() if isinstance(each, Source)}, moments_of(sources)
    if is_lean_state(sources):
        size = tensors[f"{names[0]}_codes"].shape[-1]
        low, high = first // size, math.ceil(stop / size)
        blocks = [
            Moment(
                tensors[f"{name}_codes"].read(low * size, high * size).view(high - low, size),
                tensors[f"{name}_scales"].read(low, high).view(high - low, 1),
            )
            for name in names
        ]
        found = read_adamw(*blocks) if len(blocks) == 2 else (blocks[0].read(),)
        return tuple(each.view(-1)[first - low * size : stop - low * size] for each in found)
    stored = [tensors[name].read(first, stop).view(stop - first) for name in names]
    if "qmap1" not in sources:
        return tuple(each.to(torch.float32, copy=True) for each in stored)
    low, places = first // _BITSANDBYTES_BLOCK, torch.arange(first, stop) // _BITSANDBYTES_BLOCK
    return tuple(
        tensors[f"qmap{number}"].read(0, 256)[codes.long()]
        * tensors[f"absmax{number}"].read(low, math.ceil(stop / _BITSANDBYTES_BLOCK))[places - low]
        for number, codes in enumerate(stored, 1)
    )


def _write(state: dict[str, Any], first: int, moments: tuple[Tensor, ...], noise: Noise) -> None:
    """Stores whole blocks."""
    names, part = moments_of(state), slice(first, first + len(moments[0]))
    if is_lean_state(state):
        _write_lean([Moment.of(state, name) for name in names], part, moments, noise)
        return
    for number, (name, values) in enumerate(zip(names, moments, strict=True), 1):
        if "qmap1" in state:
            values = _bitsandbytes_codes(state, number, first, values)
        local(state[name]).view(-1)[part].copy_(values)


def _write_lean(stored: list[Moment], part: slice, moments: tuple[Tensor, ...], noise: Noise) -> None:
    size = stored[0].codes_BK.shape[1]
    homes = [each.part(slice(part.start // size, part.stop // size)) for each in stored]
    made = [Moment(*(torch.empty(each.shape, dtype=each.dtype) for each in home)) for home in homes]
    first_BK = moments[0].view(-1, size)
    noises = noise.like(first_BK, (part.start, 1)), noise.like(first_BK, (part.start, 2))
    if len(made) == 2:
        write_adamw(made[0], made[1], first_BK, moments[1].view(-1, size).sqrt_(), noises)
    else:
        made[0].write(first_BK, noises[0])
    for home, new in zip(homes, made, strict=True):
        home.codes_BK.copy_(new.codes_BK)
        home.scales_B1.copy_(new.scales_B1)


def _bitsandbytes_codes(state: dict[str, Any], number: int, first: int, values: Tensor) -> Tensor:
    """The nearest codes of the first or second moment. Stores their blocks' scales."""
    blocks_BK = functional.pad(values, (0, -len(values) % _BITSANDBYTES_BLOCK)).view(-1, _BITSANDBYTES_BLOCK)
    most_B1, levels = blocks_BK.abs().amax(1, keepdim=True), state[f"qmap{number}"].cpu()
    state[f"absmax{number}"][first // _BITSANDBYTES_BLOCK :][: len(most_B1)].copy_(most_B1[:, 0])
    codes = torch.bucketize(blocks_BK / most_B1.clamp(min=1e-36), (levels[1:] + levels[:-1]) / 2).view(-1)
    return codes[: len(values)].clamp_(min=number - 1).to(torch.uint8)  # a second moment of zero gives huge steps
