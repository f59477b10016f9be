"""A model with a vision tower leaves a run in the layout in which it was adopted."""

import asyncio
import json
import shutil
import signal
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
import torch
from msgspec.structs import replace
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, AutoModelForImageTextToText
from typer.testing import CliRunner

from peers.cli.app import app
from peers.machine.accelerator import cpu
from peers.models import checkpoint
from peers.models.dry_run import logits_of
from peers.models.files import files_of
from peers.models.lora.adapter_folder import load_adapted_base
from peers.models.lora.merge import save_merged
from peers.models.vision_tower import loads_without_tower
from peers.models.weights import load_model, model_from_base, save_model
from peers.tools.cli.export import final_model
from peers.training.step import InnerStep
from swarm.chain.run import Run
from swarm.charter import files
from swarm.charter.manifest import Charter
from swarm.identity.key import Identity
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.credentials import import_initial_weights
from swarm.storage.resume import read_initial_weights
from swarm.storage.store import DiskStore
from tests.command_line import tapestry
from tests.unit.peers.models.architectures import VISION_CONFIGS, write_tiny_checkpoint
from tests.unit.peers.tools.build.inputs import MemberData
from tests.unit.peers.tools.export.adopted_run import tapestry_json

WEIGHTS = "model.safetensors"


def published(name: str, folder: Path) -> Path:
    """Writes a tiny checkpoint. Like the real ones, Qwen's also holds a head that transformers never loads."""
    write_tiny_checkpoint(name, folder)
    if name.startswith("qwen"):
        tensors = load_file(folder / WEIGHTS) | {"mtp.fc.weight": torch.randn(32, 64).bfloat16()}
        save_file(tensors, folder / WEIGHTS, {"format": "pt"})
    return folder


def found(original: Path, folder: Path, *options: object) -> tuple[Charter, Path, Any]:
    """Founds a run, and returns its charter, a peer's state folder and its first base."""
    path = folder / "run/charter.toml"
    state = folder / "state"
    tapestry("found", path.parent, "--name", "x", "--adopt", original, "--open", *options)
    charter = files.read(path).charter
    config = NodeConfig(join=(), state=str(state), charter=str(path))
    asyncio.run(import_initial_weights(config, Run(charter), DiskStore(state), pytest.fail))
    shutil.copy(path, state)
    Identity.generate().save(state / "identity.key")
    return charter, state, read_initial_weights(path.with_suffix(".state0.safetensors"))


def whole_model(folder: Path) -> Any:
    model, report = AutoModelForImageTextToText.from_pretrained(folder, dtype=torch.float32, output_loading_info=True)
    assert not report["missing_keys"]
    return model


def assert_same_layout(export: Path, original: Path) -> None:
    ours, theirs = (json.loads((folder / "config.json").read_text()) for folder in (export, original))
    for key in ("model_type", "architectures"):
        assert ours[key] == theirs[key]
    for key in theirs["vision_config"].keys() - {"dtype"}:
        assert ours["vision_config"][key] == theirs["vision_config"][key]
    assert load_file(export / WEIGHTS).keys() == load_file(original / WEIGHTS).keys()


@pytest.mark.parametrize("name", VISION_CONFIGS)
def test_exports_have_the_original_layout(name: str, tmp_path: Path) -> None:
    original = published(name, tmp_path / "original")
    charter, state, base_N = found(original, tmp_path)
    assert not tapestry_json("export", state, "--out", tmp_path / "export", "--round", 0)["warnings"]
    keeps_tower = hasattr(load_model(original).config, "vision_config")
    assert loads_without_tower(charter.model.config_json) != keeps_tower
    assert_same_layout(tmp_path / "export", original)
    torch.testing.assert_close(load_file(tmp_path / "export" / WEIGHTS), load_file(original / WEIGHTS), rtol=0, atol=0)

    trained_N = base_N[:].copy()
    trained = model_from_base(charter.model.config_json, trained_N, {})  # its parameters are views of the base
    InnerStep(trained, replace(charter.training, batch_size=2, sequence_length=8), cpu())(torch.randint(256, (2, 9)))
    trained_N *= 1.1
    save_model(charter.model, trained_N, files_of(state, charter.model), tmp_path / "trained")
    assert_same_layout(tmp_path / "trained", original)
    wanted_LV = logits_of(model_from_base(charter.model.config_json, trained_N, {}))
    torch.testing.assert_close(logits_of(whole_model(tmp_path / "trained")), wanted_LV)
    torch.testing.assert_close(logits_of(load_model(tmp_path / "trained")), wanted_LV)


@pytest.mark.parametrize("name", ["qwen3_5", "qwen3_5_moe", "mistral3"])
def test_merged_adapters_have_the_original_layout(name: str, tmp_path: Path) -> None:
    original = published(name, tmp_path / "original")
    charter, state, base_N = found(original, tmp_path, "--lora", 4)
    trained_N = torch.randn(base_N.size).mul(0.05).numpy()
    save_merged(charter.model, trained_N, original, files_of(state, charter.model), tmp_path / "export", "float32")
    assert_same_layout(tmp_path / "export", original)
    wanted_LV = logits_of(load_adapted_base(charter.model, trained_N, original, None)).float()
    merged_LV, frozen_LV = (logits_of(whole_model(folder)) for folder in (tmp_path / "export", original))
    assert (merged_LV - wanted_LV).norm() < 0.1 * (frozen_LV - wanted_LV).norm()


def test_run_without_a_stored_tower_exports_its_language_model_with_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The model files of release 0.10 lack the untrained tensors."""
    monkeypatch.setattr(checkpoint, "_untrained_file", lambda *_: None)
    monkeypatch.setattr(signal, "signal", lambda *_: signal.SIG_DFL)  # `final_model` takes over Ctrl+C
    original = published("qwen3_5", tmp_path / "original")
    _, state, _ = found(original, tmp_path)
    (warning,) = tapestry_json("export", state, "--out", tmp_path / "export", "--round", 0)["warnings"]
    assert "only the language model" in warning
    assert warning in final_model(state, cast(Any, SimpleNamespace(is_final=True, round=0)))[1]
    exported = AutoModelForCausalLM.from_pretrained(tmp_path / "export", dtype=torch.float32)
    assert json.loads((tmp_path / "export/config.json").read_text())["model_type"] == "qwen3_5_text"
    torch.testing.assert_close(logits_of(exported), logits_of(whole_model(original)))


@pytest.mark.parametrize(
    ("name", "earlier_limit_bytes", "needs_upgrade"),
    [("mistral3", 10**9, True), ("qwen3_5", 10**9, False), ("qwen3_5", 1000, True)],
)
def test_peers_of_0_10_are_told_to_upgrade_only_if_they_cannot_load_the_model(
    name: str, earlier_limit_bytes: int, needs_upgrade: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("swarm.compat.charters._EARLIER_MAX_FILES_BYTES", earlier_limit_bytes)
    charter, _, _ = found(published(name, tmp_path / "original"), tmp_path)
    assert (charter.needs == "0.11") == needs_upgrade


def test_a_build_warns_that_it_will_lack_the_tower(tmp_path: Path) -> None:
    _, state, _ = found(published("qwen3_5", tmp_path / "original"), tmp_path)
    data = MemberData(tmp_path / "member").folder
    argv = ("build", "new", tmp_path / "build", "--base", state, "--data", data, "--jurisdiction", "DE")
    result = CliRunner().invoke(app, [str(word) for word in argv])
    assert result.exit_code == 0, result.output
    assert "will lack the original's vision tower" in " ".join(result.stderr.split())


def test_lineage_notices_a_changed_tower(tmp_path: Path) -> None:
    _, state, _ = found(published("qwen3_5", tmp_path / "original"), tmp_path)
    export = tmp_path / "export"
    changed = tmp_path / "changed"
    tapestry("export", state, "--out", export)
    shutil.copytree(export, changed)
    tapestry("lineage", "sign", export, "--state", state)
    tensors = load_file(changed / WEIGHTS)
    name = next(name for name in tensors if "visual" in name)
    save_file(tensors | {name: tensors[name] + 1}, changed / WEIGHTS, {"format": "pt"})
    assert "not the" in tapestry("lineage", "sign", changed, "--state", state, code=1)


def test_mistral_keeps_a_separate_head_that_its_config_omits(tmp_path: Path) -> None:
    original = write_tiny_checkpoint("mistral3", tmp_path / "original", tie_word_embeddings=False)
    config = json.loads((original / "config.json").read_text())
    del config["tie_word_embeddings"]
    (original / "config.json").write_text(json.dumps(config))
    _, state, _ = found(original, tmp_path)
    tapestry("export", state, "--out", tmp_path / "export")
    torch.testing.assert_close(load_file(tmp_path / "export" / WEIGHTS), load_file(original / WEIGHTS), rtol=0, atol=0)
