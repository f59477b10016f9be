"""Writes a copy of a quantised checkpoint in bfloat16, which a run can adopt.

    python -m peers.models.dequantise FOLDER OUT

It works from file to file, so it needs neither a GPU nor the library that made the checkpoint, and never holds the
whole model. Tensors that were not quantised keep their names and bits.

Shapes: a linear layer has O outputs and I inputs, and its inputs form G groups with one scale each.
"""

import json
import math
import shutil
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from transformers.integrations.mxfp4 import convert_moe_packed_tensors

from peers.machine.scratch import hidden_beside
from peers.models.files import CARD_NAME, put_files
from peers.models.hub import CONFIG_NAME
from peers.models.lora.nf4 import import_bitsandbytes
from peers.models.tensor_files import Read, tensor_readers, write_shards
from peers.models.weights import write_config
from swarm.errors import ModelError, TapestryError, UsageError, disk_errors, first_line
from swarm.platform.files import rename_path
from swarm.runtime.hub_code import forbid_hub_kernels
from swarm.text.escaping import printable, shell_program, shell_word

_SETTINGS_KEY = "quantization_config"
_AWQ_ORDER = [0, 4, 1, 5, 2, 6, 3, 7]
"""For each of eight neighbouring outputs, its position in the 32-bit word in which AWQ packs them."""
_FP8_DTYPES = (torch.float8_e4m3fn, torch.float8_e5m2)

Settings = dict[str, Any]
Unread = dict[str, Read]
"""A checkpoint's tensors by name. A decoder removes those that it uses up."""
Decoder = Callable[[Unread, Settings], Iterator[tuple[str, Tensor]]]


def require_unquantised(folder: Path, config: dict[str, Any]) -> None:
    """Check that a checkpoint is not quantised. Otherwise raise a ModelError with the command that converts it."""
    settings = _settings_in(config)
    if not settings:
        return
    _decoder_for(folder, settings)  # an unsupported format gets its own message
    command = f"{shell_program(sys.executable)} -m peers.models.dequantise {shell_word(folder)} dequantised"
    raise ModelError(
        f"{folder} holds quantised weights, which cannot be trained. Adopt the model that they were made from, or "
        f"write a copy in bfloat16 with `{command}` and give --adopt dequantised"
    )


def dequantise(folder: Path, out: Path, notify: Callable[[str], None]) -> None:
    """Write a bfloat16 copy of `folder` as the new folder `out`, whole or not at all.

    Raises:
        UsageError: `out` exists, or the checkpoint is not quantised.
        ModelError: The checkpoint is damaged, or has an unsupported format.
        StateError: The disk refuses.
    """
    try:
        config = dict(json.loads((folder / CONFIG_NAME).read_bytes()))
    except (OSError, ValueError, TypeError) as error:
        raise ModelError(f"{folder / CONFIG_NAME} cannot be read ({error}): give a model's folder") from None
    settings = _settings_in(config)
    if not settings:
        raise UsageError(f"{folder} is not quantised: adopt it as it is")
    if out.exists():
        raise UsageError(f"{out} exists: delete it, or name another folder")
    tensors = _dequantised_tensors(folder, settings)

    with disk_errors(out, "write"), hidden_beside(out, "tapestry") as scratch:
        copy = scratch / "model"
        copy.mkdir()
        write_shards(tensors, copy, lambda elements: notify(f"{elements:,} parameters are written"))
        config.pop(_SETTINGS_KEY, None)
        if isinstance(config.get("text_config"), dict):
            config["text_config"].pop(_SETTINGS_KEY, None)
        write_config(config, copy, "bfloat16")
        put_files(folder, copy)
        if (folder / CARD_NAME).is_file():  # it names the licence
            shutil.copyfile(folder / CARD_NAME, copy / CARD_NAME)
        rename_path(copy, out)


def _settings_in(config: dict[str, Any]) -> Settings:
    """Return a config's quantisation settings, which are empty if it has none."""
    for part in (config, config.get("text_config")):
        if isinstance(part, dict) and isinstance(part.get(_SETTINGS_KEY), dict):
            return part[_SETTINGS_KEY]
    return {}


def _decoder_for(folder: Path, settings: Settings) -> Decoder:
    """Return the decoder of a format. Raises ModelError if there is none."""
    match settings:
        case {"quant_method": "mxfp4"}:
            return _decode_mxfp4
        case {"quant_method": "fp8"} | {"quant_method": "compressed-tensors", "format": "float-quantized"}:
            return _decode_fp8
        case {"quant_method": "bitsandbytes"} | {"load_in_4bit": True} | {"load_in_8bit": True}:
            return _decode_bitsandbytes
        case {"quant_method": "gptq", "bits": 2 | 4 | 8} if _gptq_format(settings) in ("gptq", "gptq_v2"):
            return _decode_gptq
        case {"quant_method": "awq", "bits": 4} if str(settings.get("version", "gemm")).lower() == "gemm":
            return _decode_awq
        case _:
            method = printable(str(settings.get("quant_method", "unknown")))
            raise ModelError(
                f"{folder} holds quantised weights in a format that Tapestry cannot convert ({method}): adopt the "
                "model that they were made from, which its card usually names as base_model"
            )


def _dequantised_tensors(folder: Path, settings: Settings) -> Iterator[tuple[str, Tensor]]:
    """Yield the decoded weights in bfloat16, and then all other tensors as they are. Raises ModelError."""
    decode = _decoder_for(folder, settings)
    unread = tensor_readers(folder)
    total = len(unread)
    remedy = "download it again, or adopt the model that it was made from"
    try:
        for name, weight in decode(unread, settings):
            yield name, weight.to(torch.bfloat16)
    except (KeyError, IndexError, ValueError, RuntimeError, AssertionError) as error:
        raise ModelError(f"the weights in {folder} do not fit their format ({first_line(error)}): {remedy}") from None
    if len(unread) == total:
        raise ModelError(f"{folder} has no tensors in the format that its config names: {remedy}")
    for name, read in unread.items():
        tensor = read()
        if tensor.dtype in _FP8_DTYPES:
            raise ModelError(f"{folder} has no scales for {name}: {remedy}")
        yield name, tensor


def _stems(unread: Unread, suffix: str) -> list[str]:
    """Return the names that end in `suffix`, without it."""
    return [name.removesuffix(suffix) for name in unread if name.endswith(suffix)]


def _decode_mxfp4(unread: Unread, _settings: Settings) -> Iterator[tuple[str, Tensor]]:
    """Decode the stacked experts of gpt-oss."""
    for name in _stems(unread, "_blocks"):
        blocks = unread.pop(f"{name}_blocks")()
        scales = unread.pop(f"{name}_scales")()
        yield name, convert_moe_packed_tensors(blocks, scales, rows_per_chunk=2**20)


def _decode_fp8(unread: Unread, settings: Settings) -> Iterator[tuple[str, Tensor]]:
    """Decode float8 weights with a scale for each tensor, row or block."""
    for suffix in (".activation_scale", ".input_scale", ".k_scale", ".v_scale"):  # only for float8 activations
        for layer in _stems(unread, suffix):
            del unread[layer + suffix]
    for suffix in ("_scale_inv", ".weight_scale"):
        for stem in _stems(unread, suffix):
            name = stem if suffix == "_scale_inv" else f"{stem}.weight"
            weight = unread.pop(name)()
            scales = unread.pop(stem + suffix)()
            if weight.dtype not in _FP8_DTYPES or not scales.is_floating_point():
                raise ValueError(f"{name} is not float8 with floating-point scales")
            yield name, weight.float() * _expand_scales(scales.float(), weight.shape, settings.get("weight_block_size"))


def _expand_scales(scales: Tensor, shape: torch.Size, block_size: list[int] | None) -> Tensor:
    """Repeat each block's scale over the last two dimensions of a weight, whose last blocks may be incomplete."""
    if scales.numel() == 1:
        return scales.reshape(())
    for dimension in (-2, -1):
        size = shape[dimension]
        blocks = scales.shape[dimension]
        if blocks == 1:
            continue
        length = block_size[dimension] if block_size else size // blocks
        if math.ceil(size / length) != blocks:
            raise ValueError(f"{blocks} scales do not cover {size} weights")
        scales = scales.repeat_interleave(length, dimension).narrow(dimension, 0, size)
    return scales


def _decode_bitsandbytes(unread: Unread, _settings: Settings) -> Iterator[tuple[str, Tensor]]:
    """Decode NF4, FP4 and LLM.int8."""
    import_bitsandbytes()
    from bitsandbytes import functional

    for kind in ("nf4", "fp4"):
        for name in _stems(unread, f".quant_state.bitsandbytes__{kind}"):
            parts = {key: unread.pop(key)() for key in list(unread) if key.startswith(f"{name}.")}
            state = functional.QuantState.from_dict(parts, torch.device("cpu"))
            yield name, functional.dequantize_4bit(unread.pop(name)(), state)
    for layer in _stems(unread, ".SCB"):
        unread.pop(f"{layer}.weight_format", None)
        codes_OI = unread.pop(f"{layer}.weight")()
        yield f"{layer}.weight", functional.int8_vectorwise_dequant(codes_OI, unread.pop(f"{layer}.SCB")())


def _gptq_format(settings: Settings) -> str:
    return "marlin" if settings.get("is_marlin_format") else settings.get("checkpoint_format", "gptq")


def _decode_gptq(unread: Unread, settings: Settings) -> Iterator[tuple[str, Tensor]]:
    """Decode integers that are packed along a layer's inputs."""
    bits = settings["bits"]
    for layer in _stems(unread, ".qweight"):
        codes_OI = _unpack(unread.pop(f"{layer}.qweight")().T, bits)
        zeros_GO = _unpack(unread.pop(f"{layer}.qzeros")(), bits)
        if _gptq_format(settings) == "gptq":  # the first version stores each zero point minus one
            zeros_GO = (zeros_GO + 1) % 2**bits
        scales_GO = unread.pop(f"{layer}.scales")().float()
        groups_I = unread.pop(f"{layer}.g_idx")().long()
        yield f"{layer}.weight", (codes_OI - zeros_GO[groups_I].T) * scales_GO[groups_I].T


def _decode_awq(unread: Unread, _settings: Settings) -> Iterator[tuple[str, Tensor]]:
    """Decode 4-bit integers that are packed along a layer's outputs."""

    def unpack(packed: Tensor) -> Tensor:
        by_word = _unpack(packed, bits=4).unflatten(1, (-1, len(_AWQ_ORDER)))
        return by_word[..., _AWQ_ORDER].flatten(1)

    for layer in _stems(unread, ".qweight"):
        codes_IO = unpack(unread.pop(f"{layer}.qweight")())
        zeros_GO = unpack(unread.pop(f"{layer}.qzeros")())
        scales_GO = unread.pop(f"{layer}.scales")().float()
        groups_I = torch.arange(len(codes_IO)) // (len(codes_IO) // len(scales_GO))
        yield f"{layer}.weight", ((codes_IO - zeros_GO[groups_I]) * scales_GO[groups_I]).T


def _unpack(packed: Tensor, bits: int) -> Tensor:
    """Split the 32-bit words in each row of a matrix into unsigned integers, lowest bits first."""
    shifts = torch.arange(0, 32, bits, dtype=torch.int32)
    return ((packed[..., None] >> shifts) & (2**bits - 1)).flatten(1)


def main(arguments: list[str]) -> None:
    """Run the command with the arguments FOLDER and OUT."""
    forbid_hub_kernels()
    if len(arguments) != 2:
        sys.exit("usage: python -m peers.models.dequantise FOLDER OUT")
    folder, out = map(Path, arguments)
    try:
        dequantise(folder, out, lambda text: print(text, file=sys.stderr))
    except TapestryError as error:
        sys.exit(str(error))
    print(f"wrote {out}: give it to `tapestry found --adopt`")


if __name__ == "__main__":
    main(sys.argv[1:])
