"""Every command that reads a Shared Base, in a run whose base is an adapter."""

import json
import random
import shutil
from pathlib import Path

import pytest
import torch
from gguf import GGUFReader
from huggingface_hub import constants
from huggingface_hub.repocard import metadata_load
from peft import AutoPeftModelForCausalLM
from safetensors.torch import load_file
from typer.testing import CliRunner

from peers.cli.app import app
from peers.models.dry_run import logits_of
from peers.models.lora.options import Lora
from peers.models.weights import load_model
from peers.provenance.statement import FROZEN_DIGEST
from peers.tools.export.write import export_final
from swarm.storage.store import DiskStore
from tests.command_line import tapestry
from tests.long import LAB, LONG
from tests.unit.peers.tools.build.inputs import PRIVATE_NOTES, MemberData
from tests.unit.peers.tools.exit.bundles import read_run
from tests.unit.peers.tools.export.adopted_run import ORIGIN, tapestry_json, write_adopted_state_folder
from tests.unit.peers.tools.export.reference_loss import DOCUMENTS, compute_reference_loss
from tests.unit.peers.tools.lineage.labelled_data import write_labelled_data
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY

pytestmark = [LONG, pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated")]  # peft asks for it


@pytest.fixture(scope="module")
def state(checkpoint: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_adopted_state_folder(tmp_path_factory.mktemp("adapter") / "state", checkpoint, Lora(2))


@pytest.fixture(scope="module")
def merged(state: Path) -> Path:
    return Path(tapestry_json("export", state, "--out", state.with_name("merged"), "--dtype", "float32")["folder"])


@pytest.fixture(scope="module")
def bare(state: Path) -> Path:
    """The state folder of a node without the frozen weights."""
    return shutil.copytree(state, state.with_name("bare"), ignore=shutil.ignore_patterns("frozen"))


@pytest.fixture(scope="module")
def adapter(bare: Path) -> Path:
    return Path(tapestry_json("export", bare, "--out", bare.with_name("adapter"), "--format", "peft")["folder"])


@pytest.fixture
def key(tmp_path: Path) -> Path:
    OWN_IDENTITY.save(tmp_path / "peer.key")
    return tmp_path / "peer.key"


@pytest.fixture
def text(tmp_path: Path) -> Path:
    (tmp_path / "text.jsonl").write_text("".join(json.dumps({"text": each}) + "\n" for each in DOCUMENTS))
    return tmp_path / "text.jsonl"


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The place of the frozen model in an empty Hugging Face cache, on a machine without a network."""
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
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
        card = (folder / "README.md").read_text()
        matter = metadata_load(folder / "README.md") or {}
        assert [matter[key] for key in ("library_name", "base_model", "license")] == [
            library,
            "acme/loom",
            "apache-2.0",
        ]
        assert all(each in card for each in (ORIGIN, read_run(state).charter.model.adapter.frozen_digest, how))
        assert {"LICENSE", "tokenizer.json", "chat_template.jinja"} <= {path.name for path in folder.iterdir()}
        assert not any(str(state.parent).encode() in path.read_bytes() for path in folder.iterdir())


def test_a_gguf_has_the_merged_weights(state: Path, merged: Path, tmp_path: Path) -> None:
    tapestry("export", state, "--out", tmp_path / "out", "--format", "gguf", "--dtype", "float32")

    tensors = {each.name: each.data for each in GGUFReader(next((tmp_path / "out").glob("*.gguf"))).tensors}
    wanted = load_file(merged / "model.safetensors")["model.layers.1.mlp.up_proj.weight"]
    assert (tensors["blk.1.ffn_up.weight"] == wanted.numpy()).all()


def test_a_run_without_an_adapter_has_no_peft_folder(adopted: Path, tmp_path: Path) -> None:
    assert "leave --format out" in tapestry("export", adopted, "--out", tmp_path / "out", "--format", "peft", code=1)


def test_the_final_model_is_the_adapter(bare: Path, adapter: Path) -> None:
    folder = export_final(bare, lambda text: None)

    assert export_final(bare, lambda text: None) == folder
    assert not list(bare.glob("*.before-*"))
    assert all(path.read_bytes() == (folder / path.name).read_bytes() for path in adapter.iterdir())


def test_a_kill_during_the_final_export_stops_neither_the_next_start_nor_its_export(bare: Path) -> None:
    (left := bare / ".final-model.new").mkdir()
    (left / "half.safetensors").write_bytes(b"half")
    (bare / "traffic.json.7.new").touch()

    DiskStore(bare)
    assert list(bare.glob("*.new")) == [left]
    folder = export_final(bare, lambda text: None)
    assert (folder / "adapter_model.safetensors").exists()
    assert not left.exists()
    assert not list(bare.rglob("half.*"))


def test_every_source_gives_the_same_loss_and_sample_with_the_frozen_model(
    state: Path, adapter: Path, merged: Path, checkpoint: Path, cache: Path, text: Path
) -> None:
    shutil.copytree(checkpoint, cache)
    wanted = pytest.approx((compute_reference_loss(merged), compute_reference_loss(checkpoint)), rel=1e-5)
    written: set[str] = set()

    for source in (state, adapter, merged):
        found = tapestry_json("eval", source, "--text", text)
        assert (found["loss"], found["round0"]["loss"]) == wanted
        assert abs(found["change_percent"]) > 0.01
        sample = tapestry_json("sample", source, "the river", "--seed", 1, "--max-tokens", 4)
        assert sample["chat"]
        assert not sample["greedy"]
        written.add(sample["text"])

    assert len(written) == 1


def test_missing_or_other_frozen_weights_are_named_with_a_remedy(
    state: Path, bare: Path, adapter: Path, merged: Path, text: Path, tmp_path: Path
) -> None:
    assert "through the run's invite" in tapestry("export", bare, "--out", tmp_path / "out", code=1)
    assert "as base_model_name_or_path" in tapestry("sample", adapter, "the", code=1)
    assert (
        "give --initial-weights with the frozen model" in tapestry_json("eval", merged, "--text", text)["warnings"][0]
    )
    assert tapestry_json("eval", merged, "--text", text, "--initial-weights", state)["round0"]
    assert "other frozen weights" in tapestry("eval", merged, "--text", text, "--initial-weights", merged, code=1)
    config = shutil.copytree(adapter, tmp_path / "moved") / "adapter_config.json"
    config.write_text(config.read_text().replace("acme/loom", str(merged)))
    assert "other frozen weights" in tapestry("sample", config.parent, "the", code=1)
    config.write_text(config.read_text().replace(str(merged), str(state / "frozen")))
    assert tapestry_json("sample", config.parent, "the", "--max-tokens", 1)["tokens"]


@pytest.mark.parametrize(("kind", "relation"), [("adapter", "adapter"), ("merged", "merge")])
def test_lineage_names_the_frozen_model_its_licence_and_the_relation(
    kind: str, relation: str, state: Path, bare: Path, key: Path, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    folder = shutil.copytree(request.getfixturevalue(kind), tmp_path / kind)
    digest = read_run(state).charter.model.adapter.frozen_digest
    tapestry("lineage", "sign", folder, "--state", state, "--identity", key)

    found = tapestry_json("lineage", "verify", folder, "--state", state)

    assert [found[name] for name in ("origin", "licence", "frozen_digest")] == [ORIGIN, "apache-2.0", digest]
    assert found["frozen_relation"] == relation
    assert found["coverage"]["weights"]
    assert tapestry_json("lineage", "verify", folder, "--state", bare)["coverage"]["weights"] == (kind == "adapter")
    phrase = f"frozen model {ORIGIN}, licence apache-2.0, digest {digest}, relation {relation}"
    assert phrase in tapestry("lineage", "show", folder)
    for form in ("spdx", "cyclonedx", "eu-summary"):
        tapestry("lineage", "export", folder, "--format", form, "--out", tmp_path / form)
        assert phrase in (tmp_path / form).read_text()
    (component,) = (
        each for each in json.loads((tmp_path / "cyclonedx").read_text())["components"] if "licenses" in each
    )
    assert (component["name"], component["licenses"]) == (ORIGIN, [{"license": {"id": "Apache-2.0"}}])
    assert f"{relation}; {FROZEN_DIGEST} {digest}" in (tmp_path / "spdx").read_text()


def test_adapter_run_supports_scoring_extraction_tests_and_exit(
    state: Path, merged: Path, key: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    own = shutil.copytree(state, tmp_path / "state")
    bundle = tmp_path / "bundle"
    restored = tmp_path / "restored"
    data = write_labelled_data(tmp_path / "data", ("held", "open", "de", '"evaluation"'))
    tapestry("lineage", "sign", "--state", own, "--identity", key, "--data", data)
    assert "held-out de" in tapestry("lineage", "show", own)
    tapestry("audit", "canaries", "--out", tmp_path / "canaries", "--count", 1)
    asked = ("--canaries", tmp_path / "canaries", "--references", 3, "--threshold-bits", 2)
    monkeypatch.setattr(random, "SystemRandom", lambda: random.Random(0))  # the same references twice
    exposed = CliRunner().invoke(app, [*map(str, ("audit", "extraction", own / "shared-base", *asked)), "--json"])
    of_merged = CliRunner().invoke(app, [*map(str, ("audit", "extraction", merged, *asked)), "--json"])
    assert json.loads(exposed.stdout) == json.loads(of_merged.stdout)

    assert f"it lacks the frozen weights of {ORIGIN}" in tapestry("exit", own, "--out", bundle, "--identity", key)

    tapestry("exit", "restore", bundle, "--run-id", read_run(state).id, "--out", restored)
    assert "keep the folder `frozen`" in (restored / "HOW_TO_RESTORE.md").read_text()
    (own / "frozen").rename(restored / "state" / "frozen")
    tapestry("export", restored / "state", "--out", tmp_path / "again", "--dtype", "float32")
    assert (tmp_path / "again/model.safetensors").read_bytes() == (merged / "model.safetensors").read_bytes()


def test_a_build_begins_with_the_merged_model_in_16_bits(state: Path, tmp_path: Path) -> None:
    tapestry("build", "new", tmp_path / "build", "--base", state, "--data", MemberData(tmp_path / "data").folder)
    tapestry("export", state, "--out", tmp_path / "merged")

    weights = tmp_path / "build/base/model.safetensors"
    assert weights.read_bytes() == (tmp_path / "merged/model.safetensors").read_bytes()
    assert {each.dtype for each in load_file(weights).values()} == {torch.bfloat16}


@LAB
def test_member_trains_signs_and_exits_with_its_own_derivative(state: Path, key: Path, tmp_path: Path) -> None:
    build = tmp_path / "build"
    member = MemberData(tmp_path / "data")
    tapestry("build", "new", build, "--base", state, "--data", member.folder, "--jurisdiction", "DE")
    tapestry("build", "cpt", build, "--data", PRIVATE_NOTES, "--steps", 20, "--batch-size", 2, "--sequence-length", 64)
    tapestry("lineage", "sign", build, "--identity", key)

    found = tapestry_json("lineage", "verify", build, "--state", state)

    assert found["frozen_relation"] == "merge"
    assert found["coverage"]["weights"]
    assert found["frozen_digest"] in (build / "model" / "README.md").read_text()
    left = tapestry_json("exit", state, "--out", tmp_path / "bundle", "--identity", key, "--build", build)
    assert left["models"] == ["state/shared-base", "builds/build/model"]
