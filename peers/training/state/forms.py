"""Copies one parameter's optimizer state piece by piece, and converts it between the forms that optimizers use.

    form            AdamW                                           Muon
    torch           exp_avg, exp_avg_sq                             momentum_buffer
    bitsandbytes    state1, state2; in 8 bits with absmax, qmap
    lean            ratio, root (peers.training.lean.moments)       momentum

The table lists the keys of each form's moments. *Lean* is our own 8-bit form, whose moments each have the two keys
`NAME_codes` and `NAME_scales`. In bitsandbytes' 8-bit form, `qmap1` and `qmap2` are the tables of levels, so the key
`qmap1` identifies it. Conversions are computed on the CPU, so they take none of a device's memory.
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
_BITSANDBYTES_LEVELS = 256
_MIN_SCALE = 1e-36
_FORMS = {
    "exp_avg": ("exp_avg", "exp_avg_sq"),
    "state1": ("state1", "state2"),
    "ratio_codes": ("ratio", "root"),
    "momentum_buffer": ("momentum_buffer",),
    "momentum_codes": ("momentum",),
}
"""The names of each form's moments, by a key that only the states of that form have."""


class Source(NamedTuple):
    """A tensor of a state that can be read in pieces, from memory or from a file."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    read: Callable[[int, int], Tensor]
    """`read(first, stop)` returns that slice of the flattened tensor, on the CPU. `stop` may exceed the end."""


Sources = Mapping[str, Source | int | float]


def sources_of(state: Mapping[str, Any]) -> Sources:
    """Return the sources that read a state in memory."""

    def source(tensor: Tensor) -> Source:
        def read(first: int, stop: int) -> Tensor:
            return tensor.reshape(-1)[first:stop].cpu()

        return Source(tuple(tensor.shape), tensor.dtype, read)

    return {key: source(value) if isinstance(value, Tensor) else value for key, value in state.items()}


def moments_of(state: Mapping[str, object]) -> tuple[str, ...]:
    """Return the names of a state's moments: two for AdamW, and one for Muon. Raises ValueError if it has none."""
    for key, names in _FORMS.items():
        if key in state:
            return names
    raise ValueError("a state without moments")


def is_lean_state(state: Mapping[str, object]) -> bool:
    """Return whether a state has the 8-bit moments of `peers.training.lean`."""
    return any(key.endswith("_codes") for key in state)


def fill(state: dict[str, Any], sources: Sources, parameter: Tensor, noise: Noise) -> None:
    """Overwrite a parameter's allocated state, or this rank's shard of it, converting the form if necessary.

    Args:
        noise: The random numbers for stochastic rounding, on the CPU.

    Raises:
        ValueError, KeyError: The sources are not a state of this parameter and optimizer.
    """
    target_moments = moments_of(state)
    source_moments = moments_of(sources)
    if len(target_moments) != len(source_moments):
        raise ValueError("a state of another optimizer")

    if target_moments == source_moments:
        _copy(state, sources, parameter)
    else:
        block = block_size(parameter) if is_lean_state(state) else _BITSANDBYTES_BLOCK
        offset = first_element(parameter)
        for first, stop in _ranges(local(parameter).numel(), block):
            _write(state, first, _read(sources, offset + first, offset + stop), noise)

    step = sources.get("step", 0)  # torch's Muon counts none
    step_count = int(step.read(0, 1) if isinstance(step, Source) else step)
    if isinstance(state.get("step"), Tensor):
        state["step"].fill_(step_count)
    elif "step" in state:
        state["step"] = step_count


def _ranges(elements: int, block: int = 1) -> Iterator[tuple[int, int]]:
    """Yield the bounds of pieces that cover `elements` and consist of whole blocks."""
    piece_elements = max(1, _ELEMENTS_AT_ONCE // block) * block
    for first in range(0, elements, piece_elements):
        yield first, min(first + piece_elements, elements)


def _copy(state: dict[str, Any], sources: Sources, parameter: Tensor) -> None:
    """Copy the tensors of a state that already has the right form."""
    missing = state.keys() - sources.keys()
    if missing:
        raise KeyError(missing.pop())

    for key, source in sources.items():
        if not isinstance(source, Source) or key == "step":
            continue
        target = state.get(key)
        if target is None or (target.shape, target.dtype) != (source.shape, source.dtype):
            # Only the 8-bit states that an earlier release stored for embeddings may differ. bitsandbytes resumes them.
            if "qmap1" not in sources or (target is not None and target.shape != source.shape):
                raise ValueError(f"{key} of another shape or type")
            target = torch.empty(source.shape, dtype=source.dtype, device=parameter.device)
            state[key] = target

        offset = first_element(target)
        flat = local(target).view(-1)
        for first, stop in _ranges(len(flat)):
            flat[first:stop].copy_(source.read(offset + first, offset + stop))


def _read(sources: Sources, first: int, stop: int) -> tuple[Tensor, ...]:
    """Return a slice of each moment in torch's form, as new float32 tensors."""
    tensors = {key: source for key, source in sources.items() if isinstance(source, Source)}
    names = moments_of(sources)
    if is_lean_state(sources):
        return _read_lean(tensors, names, first, stop)

    stored = [tensors[name].read(first, stop).view(stop - first) for name in names]
    if "qmap1" not in sources:
        return tuple(moment.to(torch.float32, copy=True) for moment in stored)

    # In bitsandbytes' form, a value is the level that its code names, times the scale of its block.
    first_block = first // _BITSANDBYTES_BLOCK
    stop_block = math.ceil(stop / _BITSANDBYTES_BLOCK)
    block_indices = torch.arange(first, stop) // _BITSANDBYTES_BLOCK - first_block
    moments: list[Tensor] = []
    for number, codes in enumerate(stored, 1):
        levels = tensors[f"qmap{number}"].read(0, _BITSANDBYTES_LEVELS)
        scales = tensors[f"absmax{number}"].read(first_block, stop_block)
        moments.append(levels[codes.long()] * scales[block_indices])
    return tuple(moments)


def _read_lean(tensors: Mapping[str, Source], names: tuple[str, ...], first: int, stop: int) -> tuple[Tensor, ...]:
    """Decode the blocks of a lean state that cover a slice, and return that slice of each moment."""
    size = tensors[f"{names[0]}_codes"].shape[-1]
    first_block = first // size
    stop_block = math.ceil(stop / size)
    blocks = stop_block - first_block

    stored: list[Moment] = []
    for name in names:
        codes_BK = tensors[f"{name}_codes"].read(first_block * size, stop_block * size).view(blocks, size)
        scales_B1 = tensors[f"{name}_scales"].read(first_block, stop_block).view(blocks, 1)
        stored.append(Moment(codes_BK, scales_B1))

    is_adamw = len(stored) == 2
    moments = read_adamw(*stored) if is_adamw else (stored[0].read(),)
    offset = first_block * size
    return tuple(moment.view(-1)[first - offset : stop - offset] for moment in moments)


def _write(state: dict[str, Any], first: int, moments: tuple[Tensor, ...], noise: Noise) -> None:
    """Store whole blocks of float32 moments in the state's own form, from element `first` on."""
    names = moments_of(state)
    part = slice(first, first + len(moments[0]))
    if is_lean_state(state):
        _write_lean([Moment.of(state, name) for name in names], part, moments, noise)
        return

    for number, (name, values) in enumerate(zip(names, moments, strict=True), 1):
        if "qmap1" in state:
            values = _quantise_for_bitsandbytes(state, number, first, values)
        local(state[name]).view(-1)[part].copy_(values)


def _write_lean(stored: list[Moment], part: slice, moments: tuple[Tensor, ...], noise: Noise) -> None:
    """Quantise moments on the CPU, and copy them into a lean state on any device."""
    size = stored[0].codes_BK.shape[1]
    targets = [moment.part(slice(part.start // size, part.stop // size)) for moment in stored]
    quantised = [_empty_on_host(target) for target in targets]

    first_BK = moments[0].view(-1, size)
    noises = (noise.like(first_BK, (part.start, 1)), noise.like(first_BK, (part.start, 2)))
    is_adamw = len(quantised) == 2
    if is_adamw:
        write_adamw(quantised[0], quantised[1], first_BK, moments[1].view(-1, size).sqrt_(), noises)
    else:
        quantised[0].write(first_BK, noises[0])

    for target, source in zip(targets, quantised, strict=True):
        target.codes_BK.copy_(source.codes_BK)
        target.scales_B1.copy_(source.scales_B1)


def _empty_on_host(like: Moment) -> Moment:
    return Moment(*(torch.empty(tensor.shape, dtype=tensor.dtype) for tensor in like))


def _quantise_for_bitsandbytes(state: dict[str, Any], number: int, first: int, values: Tensor) -> Tensor:
    """Return the nearest codes for values of moment `number` (1 or 2), and store their blocks' scales in the state."""
    blocks_BK = functional.pad(values, (0, -len(values) % _BITSANDBYTES_BLOCK)).view(-1, _BITSANDBYTES_BLOCK)
    scales_B1 = blocks_BK.abs().amax(1, keepdim=True)
    levels = state[f"qmap{number}"].cpu()
    first_block = first // _BITSANDBYTES_BLOCK
    state[f"absmax{number}"][first_block : first_block + len(scales_B1)].copy_(scales_B1[:, 0])

    midpoints = (levels[1:] + levels[:-1]) / 2
    codes = torch.bucketize(blocks_BK / scales_B1.clamp(min=_MIN_SCALE), midpoints).view(-1)
    min_code = 1 if number == 2 else 0  # a second moment of zero would give huge steps
    return codes[: len(values)].clamp_(min=min_code).to(torch.uint8)
