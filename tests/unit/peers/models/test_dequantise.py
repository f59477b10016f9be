"""Converting a quantised checkpoint to bfloat16, so that a run can adopt it.

Where transformers can decode a format on a CPU, it gives the expected weights. For the others, the tests encode one
layer by hand. Shapes: I inputs and O outputs of that layer, G groups of inputs that share a scale.
"""

import json
import re
import shlex
import subprocess
import sys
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
INPUTS = 32
OUTPUTS = 48


def save_quantised(folder: Path, quantization_config: dict[str, Any], tensors: dict[str, Tensor]) -> Path:
    """Replace a checkpoint's tensors, and declare in its config how they are quantised."""
    save_file({name: tensor.contiguous() for name, tensor in tensors.items()}, folder / WEIGHTS, {"format": "pt"})
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | {"quantization_config": quantization_config}))
    return folder


def write_mxfp4_checkpoint(folder: Path) -> Path:
    """Write a gpt-oss with random experts. Each block has 32 weights in 16 bytes, and one exponent biased by 127."""
    tensors = load_file(write_tiny_checkpoint("gpt_oss", folder, intermediate_size=64) / WEIGHTS)
    expert_names = [name for name in tensors if name.endswith(("experts.gate_up_proj", "experts.down_proj"))]
    for name in expert_names:
        experts, inputs, outputs = tensors.pop(name).shape
        blocks = inputs // 32
        tensors[f"{name}_blocks"] = torch.randint(256, (experts, outputs, blocks, 16), dtype=torch.uint8)
        tensors[f"{name}_scales"] = torch.randint(118, 122, (experts, outputs, blocks), dtype=torch.uint8)
    return save_quantised(folder, {"quant_method": "mxfp4"}, tensors)


def write_fp8_checkpoint(folder: Path) -> Path:
    """Write a Qwen3 with random linear layers in 8-bit floats, and one scale for each square block of them."""
    block = 16
    tensors = load_file(write_tiny_checkpoint("qwen3", folder) / WEIGHTS)
    linear_names = [name for name in tensors if name.endswith("_proj.weight")]
    for name in linear_names:
        outputs, inputs = tensors[name].shape
        tensors[name] = torch.randn(outputs, inputs).to(torch.float8_e4m3fn)
        tensors[f"{name}_scale_inv"] = torch.rand(outputs // block, inputs // block) / 10
    config = {"quant_method": "fp8", "activation_scheme": "dynamic", "weight_block_size": [block, block]}
    return save_quantised(folder, config, tensors)


def assert_same_weights(folder: Path, expected_model: Any) -> None:
    rounded = {name: tensor.bfloat16().float() for name, tensor in expected_model.state_dict().items()}
    torch.testing.assert_close(load_model(folder).state_dict(), rounded, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("write_checkpoint", "config_class"),
    [(write_mxfp4_checkpoint, Mxfp4Config), (write_fp8_checkpoint, FineGrainedFP8Config)],
)
def test_floats_match_transformers(write_checkpoint: Callable[[Path], Path], config_class: Any, tmp_path: Path) -> None:
    quantised = write_checkpoint(tmp_path / "quantised")

    dequantise(quantised, tmp_path / "copy", report_nothing)

    expected = AutoModelForCausalLM.from_pretrained(quantised, quantization_config=config_class(dequantize=True))
    assert_same_weights(tmp_path / "copy", expected)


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


def pack_rows(values: Tensor, bits: int, order: tuple[int, ...] = ()) -> Tensor:
    """Pack each row into 32-bit integers. `order` lists the values in one of those, from its lowest bits up."""
    values_per_integer = 32 // bits
    grouped = values.numpy().astype(np.uint32).reshape(len(values), -1, values_per_integer)
    packed = np.zeros(grouped.shape[:2], np.uint32)
    for position, index in enumerate(order or range(values_per_integer)):
        packed |= grouped[:, :, index] << (bits * position)
    return torch.from_numpy(packed.view(np.int32))


@pytest.mark.parametrize(("method", "bits"), [("gptq", 4), ("gptq", 8), ("gptq_v2", 2), ("awq", 4)])
def test_packed_integers_are_restored(method: str, bits: int, tmp_path: Path) -> None:
    """In these formats, a weight is (code - zero) * scale, with a zero and a scale for each group of inputs."""
    folder = write_tiny_checkpoint("llama", tmp_path / "quantised")
    tensors = load_file(folder / WEIGHTS)
    del tensors[f"{LAYER}.weight"]
    groups = 2
    codes_IO = torch.randint(2**bits, (INPUTS, OUTPUTS))
    zeros_GO = torch.randint(1, 2**bits, (groups, OUTPUTS))
    scales_GO = torch.rand(groups, OUTPUTS).half()
    group_I = torch.arange(INPUTS) // (INPUTS // groups)

    if method == "awq":
        order = (0, 2, 4, 6, 1, 3, 5, 7)
        config = {"quant_method": "awq", "bits": bits, "version": "gemm"}
        parts = {"qweight": pack_rows(codes_IO, bits, order), "qzeros": pack_rows(zeros_GO, bits, order)}
    else:
        group_I = group_I[torch.randperm(INPUTS)]  # as with GPTQ's activation ordering
        config = {"quant_method": "gptq", "bits": bits, "checkpoint_format": method}
        stored_zeros_GO = zeros_GO - 1 if method == "gptq" else zeros_GO
        parts = {"qweight": pack_rows(codes_IO.T, bits).T, "qzeros": pack_rows(stored_zeros_GO, bits), "g_idx": group_I}
    parts["scales"] = scales_GO
    save_quantised(folder, config, tensors | {f"{LAYER}.{name}": part for name, part in parts.items()})

    dequantise(folder, tmp_path / "copy", report_nothing)

    weight_IO = (codes_IO - zeros_GO[group_I]) * scales_GO[group_I].float()
    expected = tensors | {f"{LAYER}.weight": weight_IO.T.bfloat16()}
    torch.testing.assert_close(load_file(tmp_path / "copy" / WEIGHTS), expected, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("scale_name", "scale_shape", "block"),
    [
        pytest.param("weight_scale_inv", (), None, id="one scale"),
        pytest.param("weight_scale", (OUTPUTS, 1), None, id="a scale for each row"),
        pytest.param("weight_scale_inv", (2, 1), 32, id="one and a half blocks"),
    ],
)
def test_fp8_scales_cover_a_tensor_a_row_or_an_incomplete_block(
    scale_name: str, scale_shape: tuple[int, ...], block: int | None, tmp_path: Path
) -> None:
    folder = write_tiny_checkpoint("llama", tmp_path / "quantised")
    codes_OI = torch.randn(OUTPUTS, INPUTS).to(torch.float8_e4m3fn)
    scales = torch.rand(scale_shape)
    parts = {f"{LAYER}.weight": codes_OI, f"{LAYER}.{scale_name}": scales, f"{LAYER}.input_scale": torch.ones(())}
    config = {"quant_method": "fp8", "weight_block_size": [block, block] if block else None}
    save_quantised(folder, config, load_file(folder / WEIGHTS) | parts)

    dequantise(folder, tmp_path / "copy", report_nothing)

    row_scales = scales[torch.arange(OUTPUTS) // block] if block else scales
    converted = load_file(tmp_path / "copy" / WEIGHTS)
    assert converted[f"{LAYER}.weight"].equal((codes_OI.float() * row_scales).bfloat16())
    assert not any("scale" in name for name in converted)


def test_a_failure_leaves_nothing_behind(tmp_path: Path) -> None:
    folder = write_fp8_checkpoint(tmp_path / "quantised")

    with pytest.raises(UsageError, match="exists"):
        dequantise(folder, folder, report_nothing)

    tensors = load_file(folder / WEIGHTS)
    del tensors[f"{LAYER}.weight_scale_inv"]
    save_file(tensors, folder / WEIGHTS)
    with pytest.raises(ModelError, match=f"no scales for {LAYER}"):
        dequantise(folder, tmp_path / "copy", report_nothing)

    assert [path for path in tmp_path.iterdir() if path.is_dir()] == [folder]


@LONG
def test_the_printed_command_gives_a_model_that_can_be_adopted(tmp_path: Path, forked_python: list[str]) -> None:
    quantised = write_mxfp4_checkpoint(tmp_path / "gpt oss")  # the space needs quoting in the command
    with pytest.raises(ModelError, match="quantised weights") as refusal:
        adopt(quantised, Nesterov(momentum=0.0), Reduce())
    (suggested_command,) = re.findall("`(.*)`", str(refusal.value))
    program, flag, *module_and_arguments = shlex.split(suggested_command)
    assert (program, flag) == (sys.executable, "-m")

    subprocess.run([*forked_python, *module_and_arguments], cwd=tmp_path, check=True)

    checkpoint = adopt(tmp_path / "dequantised", Nesterov(momentum=0.0), Reduce())
    assert checkpoint.dtype == "bfloat16"
    assert checkpoint.licence == "apache-2.0"
    assert {"LICENSE", "tokenizer.json", "chat_template.jinja"} <= checkpoint.files.keys()
