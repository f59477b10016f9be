"""Tests that nothing of a member's private model can get into a shared run, as its first weights or as its data.

A *build* is the folder in which a member fine-tunes the Shared Base. It holds that `base`, a folder for each stage, and
the final `model`. All weights that it trains are marked as *sovereign* inside their files, so copies stay recognisable.
"""

import json
import shutil
from pathlib import Path

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import save_file
from typer.testing import CliRunner, Result

from peers.cli.app import app
from peers.provenance.mark import BUILD_MANIFEST_NAME, DOMAIN_KEY, SOVEREIGN, is_sovereign, mark_weights
from peers.tools.build.manifest import write_manifest
from swarm.errors import ModelError, UnlabelledDataError
from swarm.sovereignty.files.labelling import label_folder
from swarm.sovereignty.policy import read_policy
from tests.simulation import MEMBER_KEYS, peer_identity
from tests.unit.peers.tools.build.manifests import make_manifest, make_stage, write_weights

REFUSAL = "a private parent inside a shared model"


@pytest.fixture
def build(tmp_path: Path) -> Path:
    """An unsigned build on private data, with the files that `tapestry build` leaves."""
    folder = tmp_path / "acme-1"
    base = write_weights(folder / "base", value=1.0)
    (base / "config.json").write_text(json.dumps({"model_type": "llama"}))
    model = write_weights(folder / "model", value=1.0)
    (model / "config.json").write_text(json.dumps({"model_type": "llama", DOMAIN_KEY: SOVEREIGN}))
    stage = write_weights(folder / "1-cpt", value=1.0, name="adapter_model.safetensors")
    mark_weights(model)
    mark_weights(stage)
    write_manifest(folder, make_manifest(make_stage()))
    (folder / "decisions.jsonl").write_text("{}\n")
    return folder


def start_run_from(weights: Path, charter_file: Path) -> Result:
    """Run `tapestry charter new` for a run that begins with these weights."""
    key = MEMBER_KEYS[0].peer_id
    participants = ("--member", f"acme={key}", "--founder", key, "--genesis", peer_identity(1).peer_id)
    argv = ("charter", "new", charter_file, "--name", "next", "--region", "eu=DE", *participants, "--adopt", weights)
    return CliRunner().invoke(app, [str(argument) for argument in argv])


def test_no_part_of_a_build_can_initialise_a_run(build: Path, tmp_path: Path) -> None:
    copied_model = shutil.copytree(build / "model", tmp_path / "downloads")
    assert not (copied_model.parent / BUILD_MANIFEST_NAME).exists()

    for weights in (
        build / "model",
        build / "model" / "model.safetensors",
        build / "1-cpt" / "adapter_model.safetensors",
        copied_model,
        copied_model / "model.safetensors",
    ):
        result = start_run_from(weights, tmp_path / "run.toml")

        assert result.exit_code == 1, weights
        assert result.stderr.count("\n") == 1, result.stderr
        assert REFUSAL in result.stderr
        assert "stays home" in result.stderr
    assert not (tmp_path / "run.toml").exists()


def copy_file_alone(weights_file: Path, folder: Path) -> Path:
    """Copy weights under another name into a new folder, without their `config.json`."""
    folder.mkdir()
    return shutil.copy(weights_file, folder / "weights.safetensors")


@pytest.mark.parametrize("name", ["model/model.safetensors", "1-cpt/adapter_model.safetensors"])
def test_weights_copied_out_of_a_build_are_still_recognised(name: str, build: Path, tmp_path: Path) -> None:
    copy = copy_file_alone(build / name, tmp_path / "downloads")

    result = start_run_from(copy, tmp_path / "run.toml")

    assert result.exit_code == 1
    assert REFUSAL in result.stderr
    assert is_sovereign(copy.parent)


@pytest.mark.parametrize("is_copied", [False, True], ids=["in the build", "copied out"])
def test_the_shared_base_in_a_build_stays_shared(is_copied: bool, build: Path, tmp_path: Path) -> None:
    weights = build / "base" / "model.safetensors"
    if is_copied:
        weights = copy_file_alone(weights, tmp_path / "downloads")

    result = start_run_from(weights, tmp_path / "run.toml")

    assert result.exit_code == 0
    assert result.stderr == ""
    assert not is_sovereign(weights.parent)


def test_marking_weights_is_idempotent_and_changes_no_tensor(tmp_path: Path) -> None:
    path = tmp_path / "model.safetensors"
    tensors = {"b": torch.arange(5.0), "a": torch.tensor([[1, 2]])}
    save_file(tensors, path, metadata={"format": "pt"})

    mark_weights(tmp_path)
    marked_once = path.read_bytes()
    mark_weights(tmp_path)

    assert path.read_bytes() == marked_once
    with safe_open(path, "pt") as file:
        assert file.metadata() == {"format": "pt", DOMAIN_KEY: SOVEREIGN}
        assert all(torch.equal(file.get_tensor(name), tensor) for name, tensor in tensors.items())


def test_a_file_that_is_not_safetensors_has_no_mark_and_cannot_get_one(tmp_path: Path) -> None:
    path = tmp_path / "model.safetensors"
    path.write_bytes(b"not one")

    assert not is_sovereign(path)
    with pytest.raises(ModelError, match="is not a safetensors file"):
        mark_weights(tmp_path)


def test_no_peer_trains_on_a_builds_folder(build: Path, tmp_path: Path) -> None:
    policy = tmp_path / "policy.toml"
    policy.write_text(
        'version = 2\n[[dataset]]\nname = "texts"\nfiles = ["*.txt"]\nlabel = "open"\nresidency = "DE"\n'
        'licence = "CC0-1.0"\nlanguage = "de"\nuses = ["shared-base"]\n'
    )

    with pytest.raises(UnlabelledDataError, match=r"decisions\.jsonl has no label"):
        label_folder(build, read_policy(policy))
