"""A trained LoRA adapter is exported as a folder for peft, or *merged* into the model's frozen weights.

Both exports must compute what the trainer's model computes. In such a run, the Shared Base `base_N` holds only the
adapter. The tests fill it with random values in place of training.
"""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from peft import PeftModel
from safetensors.torch import load_file, save_file

from peers.models.checkpoint import adopt
from peers.models.dry_run import logits_of
from peers.models.hub import weight_names
from peers.models.lora.adapter import add_adapter
from peers.models.lora.adapter_folder import is_adapter_of, save_adapter
from peers.models.lora.frozen import load_adapted
from peers.models.lora.merge import is_merge_of, save_merged
from peers.models.lora.options import Lora
from peers.models.model import load_vector
from peers.models.weights import load_model
from swarm.charter.manifest import Nesterov, Reduce
from swarm.charter.model import Model
from tests.long import lab_after
from tests.unit.peers.models.architectures import TINY_CONFIGS, write_tiny_checkpoint
from tests.unit.peers.tools.export.adopted_run import make_model_table

TYPES_IN_CI = (
    "gpt2",  # has transposed and tied layers
    "gpt_neox",  # has layers that are renamed on loading
    "deepseek_v3",  # has fused experts with an adapter, and buffers in float32
)
OTHER_TYPES = sorted(TINY_CONFIGS.keys() - {*TYPES_IN_CI, "mamba2"})
"""Mamba is left out, because peft cannot adapt it."""


def make_trained_adapter(frozen: Path) -> tuple[Model, np.ndarray]:
    """Return the charter's description of the model with an adapter of rank 4, and random values for that adapter."""
    model = make_model_table(adopt(frozen, Nesterov(momentum=0.0), Reduce(), Lora(rank=4)))
    return model, np.random.default_rng(0).normal(0, 0.05, model.parameters).astype(np.float32)


def read_tensors(folder: Path) -> dict[str, torch.Tensor]:
    tensors: dict[str, torch.Tensor] = {}
    for file_name in weight_names(folder):
        tensors |= load_file(folder / file_name)
    return tensors


def logits_error(module: Any, expected_LV: torch.Tensor) -> float:
    """Return the relative error of the module's logits on a fixed input."""
    return float((logits_of(module.eval()).float() - expected_LV).norm() / expected_LV.norm())


@pytest.mark.filterwarnings("ignore:The following (rank|alpha)_pattern keys")  # peft's own, for fused experts
@pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated")  # peft asks for it
@pytest.mark.parametrize("model_type", lab_after(len(TYPES_IN_CI), (*TYPES_IN_CI, *OTHER_TYPES)))
def test_merged_and_peft_compute_what_the_trainer_does(model_type: str, tmp_path: Path) -> None:
    frozen = write_tiny_checkpoint(model_type, tmp_path / "frozen")
    model, base_N = make_trained_adapter(frozen)
    float32_reference = load_model(frozen)
    add_adapter(float32_reference, model.adapter)
    load_vector(float32_reference, base_N)
    expected_LV = logits_of(float32_reference.eval())

    # The adapter has a clear effect. The trainer computes in 16 bits, but its error is far smaller than that.
    adapter_effect = logits_error(load_model(frozen), expected_LV)
    trainer_model = load_adapted(frozen, model.adapter)
    load_vector(trainer_model, base_N)
    assert adapter_effect > 0.05
    assert logits_error(trainer_model, expected_LV) < adapter_effect / 10

    peft_folder = tmp_path / "peft"
    save_adapter(model, base_N, files=frozen, folder=peft_folder)
    assert logits_error(PeftModel.from_pretrained(load_model(frozen), peft_folder), expected_LV) < 1e-5
    assert is_adapter_of(peft_folder, model, base_N)

    float32_folder = tmp_path / "float32"
    save_merged(model, base_N, frozen, files=frozen, folder=float32_folder, dtype="float32")
    assert logits_error(load_model(float32_folder), expected_LV) < 1e-5

    # The merge in bfloat16 is the one in float32, rounded once to the original's dtypes.
    bfloat16_folder = tmp_path / "bfloat16"
    save_merged(model, base_N, frozen, files=frozen, folder=bfloat16_folder, dtype="bfloat16")
    original = read_tensors(frozen)
    in_float32 = read_tensors(float32_folder)
    in_bfloat16 = read_tensors(bfloat16_folder)
    assert original.keys() == in_float32.keys() == in_bfloat16.keys()
    for name, tensor in original.items():
        assert in_bfloat16[name].equal(in_float32[name].to(tensor.dtype)), name
    assert is_merge_of(bfloat16_folder, model, base_N, frozen)


def test_a_checkpoint_without_the_prefix_is_merged_in_shards(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    frozen = write_tiny_checkpoint("gpt2", tmp_path / "frozen")
    model, base_N = make_trained_adapter(frozen)
    save_merged(model, base_N, frozen, files=None, folder=tmp_path / "whole", dtype="bfloat16")
    # Like the published GPT-2, this checkpoint now has shorter names, and a causal mask that the model does not load.
    tensors = {name.removeprefix("transformer."): tensor.clone() for name, tensor in read_tensors(frozen).items()}
    save_file(tensors | {"h.0.attn.bias": torch.ones(4, 4, dtype=torch.bool)}, frozen / "model.safetensors")
    monkeypatch.setattr("peers.models.tensor_files._SHARD_BYTES", 20_000)

    save_merged(model, base_N, frozen, files=None, folder=tmp_path / "shards", dtype="bfloat16")

    assert len(weight_names(tmp_path / "shards")) > 2
    assert logits_of(load_model(tmp_path / "shards")).equal(logits_of(load_model(tmp_path / "whole")))


def test_adapter_with_other_factors_or_scale_does_not_match_the_base(tmp_path: Path) -> None:
    frozen = write_tiny_checkpoint("llama", tmp_path / "frozen")
    model, base_N = make_trained_adapter(frozen)
    save_adapter(model, base_N, files=None, folder=tmp_path / "peft")
    save_merged(model, base_N, frozen, files=None, folder=tmp_path / "merged", dtype="bfloat16")

    # Neither export matches a base that differs in one element.
    other_base_N = base_N.copy()
    other_base_N[0] += 0.01
    assert not is_adapter_of(tmp_path / "peft", model, other_base_N)
    assert not is_merge_of(tmp_path / "merged", model, other_base_N, frozen)

    # The right base matches neither the unmerged weights, nor an adapter whose scale was edited.
    assert not is_merge_of(frozen, model, base_N, frozen)
    config_path = tmp_path / "peft" / "adapter_config.json"
    config_path.write_text(json.dumps(json.loads(config_path.read_text()) | {"lora_alpha": 1}))
    assert not is_adapter_of(tmp_path / "peft", model, base_N)
