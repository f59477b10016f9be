"""Every command that reads a Shared Base, in a run whose base is an adapter."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from huggingface_hub import constants
from huggingface_hub.repocard import metadata_load
from peft import AutoPeftModelForCausalLM

from peers.export.final import export_final
from peers.models.lora import Lora
from peers.models.trial import logits_of
from peers.models.weights import load_model
from tests.long import LONG
from tests.unit.peers.export.ground import ORIGIN, make_adopted, told
from tests.unit.peers.leaving.test_bundle import run_of, tapestry

pytestmark = [LONG, pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated")]  # peft asks for it


@pytest.fixture(scope="module")
def state(checkpoint: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_adopted(tmp_path_factory.mktemp("adapter") / "state", checkpoint, Lora(2))


@pytest.fixture(scope="module")
def merged(state: Path) -> Path:
    return Path(told("export", state, "--out", state.with_name("merged"), "--dtype", "float32")["folder"])


@pytest.fixture(scope="module")
def bare(state: Path) -> Path:
    """The state folder of a node without the frozen weights."""
    return shutil.copytree(state, state.with_name("bare"), ignore=shutil.ignore_patterns("frozen"))


@pytest.fixture(scope="module")
def adapter(bare: Path) -> Path:
    return Path(told("export", bare, "--out", bare.with_name("adapter"), "--format", "peft")["folder"])


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The place of the frozen model in an empty Hugging Face cache, on a machine without a network."""
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    return tmp_path / "hub" / "models--acme--loom" / "snapshots" / ORIGIN.partition("@")[2]


def test_peft_loads_the_adapter_by_itself_and_computes_the_merged_model(
    adapter: Path, merged: Path, checkpoint: Path, cache: Path
) -> None:
    shutil.copytree(checkpoint, cache)

    logits_LV = logits_of(AutoPeftModelForCausalLM.from_pretrained(adapter, dtype=torch.float32))

    torch.testing.assert_close(logits_LV, logits_of(load_model(merged)))
    assert not torch.allclose(logits_LV, logits_of(load_model(checkpoint)), atol=1e-3)


def test_both_folders_name_the_frozen_model_and_no_path(state: Path, adapter: Path, merged: Path) -> None:
    config = json.loads((adapter / "adapter_config.json").read_text())
    assert f"{config['base_model_name_or_path']}@{config['revision']}" == ORIGIN
    for folder, library, how in ((adapter, "peft", "AutoPeftModelForCausalLM"), (merged, "transformers", "merged")):
        card, matter = (folder / "README.md").read_text(), metadata_load(folder / "README.md") or {}
        assert [matter[key] for key in ("library_name", "base_model", "license")] == [
            library,
            "acme/loom",
            "apache-2.0",
        ]
        assert all(each in card for each in (ORIGIN, run_of(state).charter.model.adapter.frozen_digest, how))
        assert {"LICENSE", "tokenizer.json", "chat_template.jinja"} <= {path.name for path in folder.iterdir()}
        assert not any(str(state.parent).encode() in path.read_bytes() for path in folder.iterdir())


def test_a_run_without_an_adapter_has_no_peft_folder(adopted: Path, tmp_path: Path) -> None:
    assert "leave --format out" in tapestry("export", adopted, "--out", tmp_path / "out", "--format", "peft", code=1)


def test_the_final_model_is_the_adapter(bare: Path, adapter: Path) -> None:
    folder = export_final(bare, lambda text: None)

    assert export_final(bare, lambda text: None) == folder
    assert not list(bare.glob("*.before-*"))
    assert all(path.read_bytes() == (folder / path.name).read_bytes() for path in adapter.iterdir())
