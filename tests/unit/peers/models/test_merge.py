"""An adapter leaves the run as a folder for peft, or merged. Both compute what the trainer's model computes."""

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

_IN_CI = ("gpt2", "gpt_neox", "deepseek_v3")
"""Transposed and tied layers; renamed ones; fused experts with an adapter, and buffers in float32."""
_OTHERS = sorted(TINY_CONFIGS.keys() - {*_IN_CI, "mamba2"})
"""peft adapts no Mamba."""


def _trained(frozen: Path) -> tuple[Model, np.ndarray]:
    model = make_model_table(adopt(frozen, Nesterov(momentum=0.0), Reduce(), Lora(4)))
    return model, np.random.default_rng(0).normal(0, 0.05, model.parameters).astype(np.float32)


def _stored(folder: Path) -> dict[str, torch.Tensor]:
    return {key: each for name in weight_names(folder) for key, each in load_file(folder / name).items()}


def _off(model: Any, wanted_LV: torch.Tensor) -> float:
    return float((logits_of(model.eval()).float() - wanted_LV).norm() / wanted_LV.norm())


@pytest.mark.filterwarnings("ignore:The following (rank|alpha)_pattern keys")  # peft's own, for fused experts
@pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated")  # peft asks for it
@pytest.mark.parametrize("name", lab_after(len(_IN_CI), (*_IN_CI, *_OTHERS)))
def test_merged_and_peft_compute_what_the_trainer_does(name: str, tmp_path: Path) -> None:
    frozen = write_tiny_checkpoint(name, tmp_path / "frozen")
    model, base_N = _trained(frozen)
    exact = load_model(frozen)
    trainers = load_adapted(frozen, model.adapter)
    add_adapter(exact, model.adapter)
    load_vector(exact, base_N)
    load_vector(trainers, base_N)
    wanted_LV = logits_of(exact.eval())
    save_adapter(model, base_N, frozen, tmp_path / "peft")
    save_merged(model, base_N, frozen, frozen, tmp_path / "wide", "float32")
    save_merged(model, base_N, frozen, frozen, tmp_path / "narrow", "bfloat16")

    effect = _off(load_model(frozen), wanted_LV)
    assert effect > 0.05
    assert _off(trainers, wanted_LV) < effect / 10  # it computes in 16 bits
    assert _off(PeftModel.from_pretrained(load_model(frozen), tmp_path / "peft"), wanted_LV) < 1e-5
    assert _off(load_model(tmp_path / "wide"), wanted_LV) < 1e-5
    original, wide, narrow = (_stored(tmp_path / each) for each in ("frozen", "wide", "narrow"))
    assert original.keys() == wide.keys() == narrow.keys()
    assert all(narrow[key].equal(wide[key].to(each.dtype)) for key, each in original.items())  # rounded once
    assert is_adapter_of(tmp_path / "peft", model, base_N)
    assert is_merge_of(tmp_path / "narrow", model, base_N, frozen)


def test_a_checkpoint_without_the_prefix_is_merged_in_shards(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    frozen = write_tiny_checkpoint("gpt2", tmp_path / "frozen")
    model, base_N = _trained(frozen)
    save_merged(model, base_N, frozen, None, tmp_path / "whole", "bfloat16")
    bare = {key.removeprefix("transformer."): each.clone() for key, each in _stored(frozen).items()}
    save_file(bare | {"h.0.attn.bias": torch.ones(4, 4, dtype=torch.bool)}, frozen / "model.safetensors")
    monkeypatch.setattr("peers.models.tensor_files._SHARD_BYTES", 20_000)

    save_merged(model, base_N, frozen, None, tmp_path / "shards", "bfloat16")

    assert len(weight_names(tmp_path / "shards")) > 2
    assert logits_of(load_model(tmp_path / "shards")).equal(logits_of(load_model(tmp_path / "whole")))


def test_adapter_with_other_factors_or_scale_does_not_match_the_base(tmp_path: Path) -> None:
    frozen = write_tiny_checkpoint("llama", tmp_path / "frozen")
    model, base_N = _trained(frozen)
    save_adapter(model, base_N, None, tmp_path / "peft")
    save_merged(model, base_N, frozen, None, tmp_path / "merged", "bfloat16")
    other_N = base_N.copy()
    other_N[0] += 0.01

    assert not is_adapter_of(tmp_path / "peft", model, other_N)
    assert not is_merge_of(tmp_path / "merged", model, other_N, frozen)
    assert not is_merge_of(frozen, model, base_N, frozen)
    config = tmp_path / "peft" / "adapter_config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"lora_alpha": 1}))
    assert not is_adapter_of(tmp_path / "peft", model, base_N)
