"""A quantised checkpoint is refused with a command that writes a copy which can be adopted."""

import json
import re
import shlex
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import Tensor
from transformers import AutoModelForCausalLM, BitsAndBytesConfig, FineGrainedFP8Config, Mxfp4Config

from peers.models.checkpoint import adopt
from peers.models.dequantise import dequantise
from peers.models.lora.nf4 import import_bitsandbytes
from peers.models.progress import report_nothing
from peers.models.weights import load_model
from swarm.charter.manifest import Nesterov, Reduce
from swarm.errors import ModelError, UsageError
from tests.long import LONG
from tests.unit.peers.models.architectures import write_tiny_checkpoint

WEIGHTS = "model.safetensors"
LAYER = "model.layers.0.mlp.up_proj"
"""It has 48 outputs and 32 inputs."""


def rewrite(folder: Path, settings: dict[str, Any], tensors: dict[str, Tensor]) -> Path:
    save_file({name: tensor.contiguous() for name, tensor in tensors.items()}, folder / WEIGHTS, {"format": "pt"})
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | {"quantization_config": settings}))
    return folder


def mxfp4_model(folder: Path) -> Path:
    tensors = load_file(write_tiny_checkpoint("gpt_oss", folder, intermediate_size=64) / WEIGHTS)
    for name in [name for name in tensors if name.endswith(("experts.gate_up_proj", "experts.down_proj"))]:
        experts, inputs, outputs = tensors.pop(name).shape
        tensors[f"{name}_blocks"] = torch.randint(256, (experts, outputs, inputs // 32, 16), dtype=torch.uint8)
        tensors[f"{name}_scales"] = torch.randint(118, 122, (experts, outputs, inputs // 32), dtype=torch.uint8)
    return rewrite(folder, {"quant_method": "mxfp4"}, tensors)


def fp8_model(folder: Path) -> Path:
    tensors = load_file(write_tiny_checkpoint("qwen3", folder) / WEIGHTS)
    for name in [name for name in tensors if name.endswith("_proj.weight")]:
        outputs, inputs = tensors[name].shape
        tensors[name] = torch.randn(outputs, inputs).to(torch.float8_e4m3fn)
        tensors[f"{name}_scale_inv"] = torch.rand(outputs // 16, inputs // 16) / 10
    settings = {"quant_method": "fp8", "activation_scheme": "dynamic", "weight_block_size": [16, 16]}
    return rewrite(folder, settings, tensors)


def assert_same_weights(copy: Path, wanted: Any) -> None:
    rounded = {name: tensor.bfloat16().float() for name, tensor in wanted.state_dict().items()}
    torch.testing.assert_close(load_model(copy).state_dict(), rounded, rtol=0, atol=0)


@pytest.mark.parametrize(("make", "settings"), [(mxfp4_model, Mxfp4Config), (fp8_model, FineGrainedFP8Config)])
def test_floats_match_transformers(make: Callable[[Path], Path], settings: Any, tmp_path: Path) -> None:
    quantised = make(tmp_path / "quantised")
    dequantise(quantised, tmp_path / "copy", report_nothing)
    wanted = AutoModelForCausalLM.from_pretrained(quantised, quantization_config=settings(dequantize=True))
    assert_same_weights(tmp_path / "copy", wanted)


@pytest.mark.parametrize(
    "settings",
    [
        {"load_in_4bit": True, "bnb_4bit_quant_type": "nf4", "bnb_4bit_use_double_quant": True},
        {"load_in_4bit": True, "bnb_4bit_quant_type": "fp4"},
        {"load_in_8bit": True},
    ],
    ids=["nf4", "fp4", "int8"],
)
def test_bitsandbytes_matches_transformers(settings: dict[str, Any], tmp_path: Path) -> None:
    import_bitsandbytes()
    original = write_tiny_checkpoint("qwen3", tmp_path / "original")
    model = AutoModelForCausalLM.from_pretrained(original, quantization_config=BitsAndBytesConfig(**settings))
    model.save_pretrained(tmp_path / "quantised")
    dequantise(tmp_path / "quantised", tmp_path / "copy", report_nothing)
    model.dequantize(torch.bfloat16)
    assert_same_weights(tmp_path / "copy", model)


def packed(values: Tensor, bits: int, order: tuple[int, ...] = ()) -> Tensor:
    """Packs each row into 32-bit words. `order` lists the values in a word, from its lowest bits up."""
    per_word = 32 // bits
    grouped = values.numpy().astype(np.uint32).reshape(len(values), -1, per_word)
    words = np.zeros(grouped.shape[:2], np.uint32)
    for position, index in enumerate(order or range(per_word)):
        words |= grouped[:, :, index] << (bits * position)
    return torch.from_numpy(words.view(np.int32))


@pytest.mark.parametrize(("method", "bits"), [("gptq", 4), ("gptq", 8), ("gptq_v2", 2), ("awq", 4)])
def test_packed_integers_are_restored(method: str, bits: int, tmp_path: Path) -> None:
    folder = write_tiny_checkpoint("llama", tmp_path / "quantised")
    tensors = load_file(folder / WEIGHTS)
    codes_IO = torch.randint(2**bits, (32, 48))
    zeros_GO = torch.randint(1, 2**bits, (2, 48))
    scales_GO = torch.rand(2, 48).half()
    groups_I = torch.arange(32) // 16
    if method == "awq":
        order = (0, 2, 4, 6, 1, 3, 5, 7)
        settings = {"quant_method": "awq", "bits": bits, "version": "gemm"}
        parts = {"qweight": packed(codes_IO, bits, order), "qzeros": packed(zeros_GO, bits, order)}
    else:
        groups_I = groups_I[torch.randperm(32)]  # as with activation ordering
        settings = {"quant_method": "gptq", "bits": bits, "checkpoint_format": method}
        stored_zeros_GO = zeros_GO - 1 if method == "gptq" else zeros_GO
        parts = {"qweight": packed(codes_IO.T, bits).T, "qzeros": packed(stored_zeros_GO, bits), "g_idx": groups_I}
    del tensors[f"{LAYER}.weight"]
    quantised = {f"{LAYER}.{name}": part for name, part in (parts | {"scales": scales_GO}).items()}
    dequantise(rewrite(folder, settings, tensors | quantised), tmp_path / "copy", report_nothing)
    wanted_IO = (codes_IO - zeros_GO[groups_I]) * scales_GO[groups_I].float()
    wanted = tensors | {f"{LAYER}.weight": wanted_IO.T.bfloat16()}
    torch.testing.assert_close(load_file(tmp_path / "copy" / WEIGHTS), wanted, rtol=0, atol=0)


@pytest.mark.parametrize(("suffix", "shape"), [("_scale_inv", ()), ("_scale", (48, 1)), ("_scale_inv", (2, 1))])
def test_fp8_scales_cover_a_tensor_a_row_or_an_incomplete_block(
    suffix: str, shape: tuple[int, ...], tmp_path: Path
) -> None:
    folder = write_tiny_checkpoint("llama", tmp_path / "quantised")
    codes_OI = torch.randn(48, 32).to(torch.float8_e4m3fn)
    scales = torch.rand(shape)
    parts = {f"{LAYER}.weight": codes_OI, f"{LAYER}.weight{suffix}": scales, f"{LAYER}.input_scale": torch.ones(())}
    has_blocks = shape == (2, 1)
    settings = {"quant_method": "fp8", "weight_block_size": [32, 32] if has_blocks else None}
    dequantise(rewrite(folder, settings, load_file(folder / WEIGHTS) | parts), tmp_path / "copy", report_nothing)
    wanted_OI = codes_OI.float() * (scales[torch.arange(48) // 32] if has_blocks else scales)
    copied = load_file(tmp_path / "copy" / WEIGHTS)
    assert copied[f"{LAYER}.weight"].equal(wanted_OI.bfloat16())
    assert not any("scale" in name for name in copied)


def test_a_failure_leaves_nothing_behind(tmp_path: Path) -> None:
    folder = fp8_model(tmp_path / "quantised")
    with pytest.raises(UsageError, match="exists"):
        dequantise(folder, folder, report_nothing)
    tensors = load_file(folder / WEIGHTS)
    del tensors[f"{LAYER}.weight_scale_inv"]
    save_file(tensors, folder / WEIGHTS)
    with pytest.raises(ModelError, match=f"no scales for {LAYER}"):
        dequantise(folder, tmp_path / "copy", report_nothing)
    assert [path for path in tmp_path.iterdir() if path.is_dir()] == [folder]


@LONG
def test_the_printed_command_gives_a_model_that_can_be_adopted(tmp_path: Path) -> None:
    with pytest.raises(ModelError, match="quantised weights") as refusal:
        adopt(mxfp4_model(tmp_path / "gpt oss"), Nesterov(momentum=0.0), Reduce())
    (command,) = re.findall("`(.*)`", str(refusal.value))
    subprocess.run(shlex.split(command), cwd=tmp_path, check=True)
    checkpoint = adopt(tmp_path / "dequantised", Nesterov(momentum=0.0), Reduce())
    assert (checkpoint.dtype, checkpoint.licence) == ("bfloat16", "apache-2.0")
    assert {"LICENSE", "tokenizer.json", "chat_template.jinja"} <= checkpoint.files.keys()
