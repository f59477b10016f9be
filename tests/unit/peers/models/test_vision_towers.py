"""A model for text and images leaves a run in the layout in which it was adopted.

Its *vision tower* is the part that reads images. A run trains on text only, and often leaves the tower out of the
Shared Base. It then stores the tower with the model's other files, and every export has to put it back.
"""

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
from tests.command_line import tapestry
from tests.unit.peers.models.adopted_runs import found_adopted_run
from tests.unit.peers.models.architectures import VISION_CONFIGS, write_tiny_checkpoint
from tests.unit.peers.tools.build.inputs import MemberData

WEIGHTS = "model.safetensors"


def write_original(model_type: str, tmp_path: Path) -> Path:
    """Write a tiny checkpoint. Like the real ones, Qwen's also holds a head that transformers never loads."""
    folder = write_tiny_checkpoint(model_type, tmp_path / "original")
    if model_type.startswith("qwen"):
        tensors = load_file(folder / WEIGHTS) | {"mtp.fc.weight": torch.randn(32, 64).bfloat16()}
        save_file(tensors, folder / WEIGHTS, {"format": "pt"})
    return folder


def export_initial_weights(state: Path, folder: Path) -> list[str]:
    """Run `tapestry export`, and return its warnings."""
    return json.loads(tapestry("export", state, "--out", folder, "--round", 0, "--json"))["warnings"]


def load_with_tower(folder: Path) -> Any:
    model, report = AutoModelForImageTextToText.from_pretrained(folder, dtype=torch.float32, output_loading_info=True)
    assert not report["missing_keys"]
    return model


def read_config(folder: Path) -> dict[str, Any]:
    return json.loads((folder / "config.json").read_text())


def assert_same_layout(export: Path, original: Path) -> None:
    exported_config = read_config(export)
    original_config = read_config(original)
    assert exported_config["model_type"] == original_config["model_type"]
    assert exported_config["architectures"] == original_config["architectures"]
    for key in original_config["vision_config"].keys() - {"dtype"}:
        assert exported_config["vision_config"][key] == original_config["vision_config"][key]
    assert load_file(export / WEIGHTS).keys() == load_file(original / WEIGHTS).keys()


def assert_same_tensors(export: Path, original: Path) -> None:
    torch.testing.assert_close(load_file(export / WEIGHTS), load_file(original / WEIGHTS), rtol=0, atol=0)


@pytest.mark.parametrize("model_type", VISION_CONFIGS)
def test_exports_have_the_original_layout(model_type: str, tmp_path: Path) -> None:
    original = write_original(model_type, tmp_path)
    run = found_adopted_run(original, tmp_path)
    model = run.charter.model
    trainer_has_tower = hasattr(load_model(original).config, "vision_config")
    assert loads_without_tower(model.config_json) != trainer_has_tower

    # Before any training, the export equals the original.
    assert not export_initial_weights(run.state, tmp_path / "export")
    assert_same_layout(tmp_path / "export", original)
    assert_same_tensors(tmp_path / "export", original)

    # A step changes `trained_N`, of which the module's parameters are views. Scaling then changes every weight.
    trained_N = run.base_N[:].copy()
    module = model_from_base(model.config_json, trained_N, {})
    step = InnerStep(module, replace(run.charter.training, batch_size=2, sequence_length=8), cpu())
    step(torch.randint(256, (2, 9)))
    trained_N *= 1.1

    # The export of those weights computes the same as they do, whether it is loaded with its tower or as in a run.
    trained = tmp_path / "trained"
    save_model(model, trained_N, files_of(run.state, model), trained)
    assert_same_layout(trained, original)
    expected_LV = logits_of(model_from_base(model.config_json, trained_N, {}))
    torch.testing.assert_close(logits_of(load_with_tower(trained)), expected_LV)
    torch.testing.assert_close(logits_of(load_model(trained)), expected_LV)


@pytest.mark.parametrize("model_type", ["qwen3_5", "qwen3_5_moe", "mistral3"])
def test_merged_adapters_have_the_original_layout(model_type: str, tmp_path: Path) -> None:
    original = write_original(model_type, tmp_path)
    run = found_adopted_run(original, tmp_path, "--lora", 4)
    model = run.charter.model
    adapter_N = torch.randn(run.base_N.size).mul(0.05).numpy()
    export = tmp_path / "export"

    save_merged(model, adapter_N, original, files_of(run.state, model), export, "float32")

    assert_same_layout(export, original)
    expected_LV = logits_of(load_adapted_base(model, adapter_N, original, None)).float()
    merge_error = (logits_of(load_with_tower(export)) - expected_LV).norm()
    adapter_effect = (logits_of(load_with_tower(original)) - expected_LV).norm()
    assert merge_error < 0.1 * adapter_effect


def test_run_without_a_stored_tower_exports_its_language_model_with_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Found the run as release 0.10 did, which stored no untrained tensors.
    monkeypatch.setattr(checkpoint, "_untrained_file", lambda *_: None)
    original = write_original("qwen3_5", tmp_path)
    run = found_adopted_run(original, tmp_path)
    export = tmp_path / "export"

    (warning,) = export_initial_weights(run.state, export)

    assert "only the language model" in warning
    assert read_config(export)["model_type"] == "qwen3_5_text"
    exported = AutoModelForCausalLM.from_pretrained(export, dtype=torch.float32)
    torch.testing.assert_close(logits_of(exported), logits_of(load_with_tower(original)))

    # The automatic export at the end of a run gives the same warning. It would take over Ctrl+C.
    monkeypatch.setattr(signal, "signal", lambda *_: signal.SIG_DFL)
    end_of_run = cast(Any, SimpleNamespace(is_final=True, round=0))
    assert warning in final_model(run.state, end_of_run)[1]


def test_a_build_warns_that_it_will_lack_the_tower(tmp_path: Path) -> None:
    """A build is a member's private fine-tuning of the Shared Base."""
    run = found_adopted_run(write_original("qwen3_5", tmp_path), tmp_path)
    data = MemberData(tmp_path / "member").folder
    command = ("build", "new", tmp_path / "build", "--base", run.state, "--data", data, "--jurisdiction", "DE")

    result = CliRunner().invoke(app, [str(argument) for argument in command])

    assert result.exit_code == 0, result.output
    assert "will lack the original's vision tower" in " ".join(result.stderr.split())


def test_lineage_notices_a_changed_tower(tmp_path: Path) -> None:
    """`tapestry lineage sign` certifies that an export stems from the run."""
    run = found_adopted_run(write_original("qwen3_5", tmp_path), tmp_path)
    export = tmp_path / "export"
    tapestry("export", run.state, "--out", export)

    changed = tmp_path / "changed"
    shutil.copytree(export, changed)
    tensors = load_file(changed / WEIGHTS)
    tower_tensor = next(name for name in tensors if "visual" in name)
    save_file(tensors | {tower_tensor: tensors[tower_tensor] + 1}, changed / WEIGHTS, {"format": "pt"})

    tapestry("lineage", "sign", export, "--state", run.state)
    assert "not the" in tapestry("lineage", "sign", changed, "--state", run.state, code=1)


def test_mistral_keeps_a_separate_head_that_its_config_omits(tmp_path: Path) -> None:
    original = write_tiny_checkpoint("mistral3", tmp_path / "original", tie_word_embeddings=False)
    config = read_config(original)
    del config["tie_word_embeddings"]
    (original / "config.json").write_text(json.dumps(config))
    run = found_adopted_run(original, tmp_path)

    tapestry("export", run.state, "--out", tmp_path / "export")

    assert_same_tensors(tmp_path / "export", original)
