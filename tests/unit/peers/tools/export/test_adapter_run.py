"""Tests every command that reads a Shared Base, in a run that trains only a LoRA adapter on a *frozen* model.

Such a run can be exported as the *adapter* alone, for the library peft, or *merged* into the frozen weights. The frozen
model is the fixture `checkpoint`, which the charter names as `ORIGIN` on Hugging Face.
"""

import json
import random
import shlex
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
from peers.data.digests import weights_digest
from peers.models.chatting import chat_lines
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
from tests.unit.peers.tools.export import adopted_run
from tests.unit.peers.tools.export.adopted_run import ORIGIN, tapestry_json, write_adopted_state_folder
from tests.unit.peers.tools.export.reference_loss import DOCUMENTS, compute_reference_loss
from tests.unit.peers.tools.lineage.labelled_data import DataSet, write_labelled_data
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY

# peft itself uses the deprecated property.
pytestmark = [LONG, pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated")]
REPOSITORY, COMMIT = ORIGIN.split("@")


@pytest.fixture(scope="module")
def state(checkpoint: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A peer's state folder, with a copy of the frozen weights in its subfolder `frozen`."""
    return write_adopted_state_folder(tmp_path_factory.mktemp("adapter") / "state", checkpoint, Lora(rank=2))


@pytest.fixture(scope="module")
def state_without_frozen(state: Path) -> Path:
    return shutil.copytree(state, state.with_name("without-frozen"), ignore=shutil.ignore_patterns("frozen"))


@pytest.fixture(scope="module")
def merged(state: Path) -> Path:
    report = tapestry_json("export", state, "--out", state.with_name("merged"), "--dtype", "float32")
    return Path(report["folder"])


@pytest.fixture(scope="module")
def adapter(state_without_frozen: Path) -> Path:
    out = state_without_frozen.with_name("adapter")
    report = tapestry_json("export", state_without_frozen, "--out", out, "--format", "peft")
    return Path(report["folder"])


@pytest.fixture
def frozen_digest(state: Path) -> str:
    return read_run(state).charter.model.adapter.frozen_digest


@pytest.fixture
def key(tmp_path: Path) -> Path:
    OWN_IDENTITY.save(tmp_path / "peer.key")
    return tmp_path / "peer.key"


@pytest.fixture
def text(tmp_path: Path) -> Path:
    path = tmp_path / "text.jsonl"
    path.write_text("".join(json.dumps({"text": document}) + "\n" for document in DOCUMENTS))
    return path


@pytest.fixture(autouse=True)
def offline_with_empty_caches(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


@pytest.fixture
def frozen_model_in_cache(checkpoint: Path, tmp_path: Path) -> None:
    """Put the frozen model where a download from Hugging Face would have left it."""
    shutil.copytree(checkpoint, tmp_path / "hub" / "models--acme--loom" / "snapshots" / COMMIT)


def export_final_model(state: Path) -> Path:
    """Make the export that a peer writes into its state folder when the run ends."""
    return export_final(state, lambda text: None)


@pytest.mark.usefixtures("frozen_model_in_cache")
def test_peft_loads_the_adapter_by_itself_and_computes_the_merged_model(
    adapter: Path, merged: Path, checkpoint: Path
) -> None:
    logits = logits_of(AutoPeftModelForCausalLM.from_pretrained(adapter, dtype=torch.float32))

    torch.testing.assert_close(logits, logits_of(load_model(merged)))
    assert not torch.allclose(logits, logits_of(load_model(checkpoint)), atol=1e-3), "the adapter has an effect"


@pytest.mark.usefixtures("frozen_model_in_cache")
def test_an_exported_adapter_is_merged_as_its_run_would_be(adapter: Path, merged: Path, tmp_path: Path) -> None:
    tapestry("export", adapter, "--out", tmp_path / "merged", "--dtype", "float32")
    report = tapestry_json("export", adapter, "--out", tmp_path / "gguf", "--format", "gguf")
    tapestry("export", adapter, "--out", tmp_path / "copy", "--format", "peft")

    assert weights_digest(tmp_path / "merged") == weights_digest(merged)
    assert weights_digest(tmp_path / "copy") == weights_digest(adapter)
    assert "peft" not in (tmp_path / "merged" / "README.md").read_text().lower()
    assert report["dtype"] == "bfloat16"


def test_the_adapter_of_a_local_folder_loads_as_it_is_and_names_only_the_cache(
    checkpoint: Path, merged: Path, key: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(adopted_run, "ORIGIN", "")  # as `tapestry found` records a local folder
    state = write_adopted_state_folder(tmp_path / "private-project", checkpoint, Lora(rank=2))
    adapter = tmp_path / "adapter"

    # The frozen weights are not here at first.
    (state / "frozen").rename(tmp_path / "elsewhere")
    (warning,) = tapestry_json("export", state, "--out", tmp_path / "early", "--format", "peft")["warnings"]
    assert "`tapestry sample INVITE` downloads it" in warning
    assert "`tapestry sample INVITE`" in tapestry("sample", tmp_path / "early", "the", code=1)
    (tmp_path / "elsewhere").rename(state / "frozen")

    screen = tapestry("export", state, "--out", adapter, "--format", "peft")

    assert f"by the path {tmp_path / 'cache'}" in screen
    logits = logits_of(AutoPeftModelForCausalLM.from_pretrained(adapter, dtype=torch.float32))
    torch.testing.assert_close(logits, logits_of(load_model(merged)))
    assert tapestry_json("sample", adapter, "the", "--max-tokens", 1)["tokens"]
    for path in adapter.iterdir():
        assert b"private-project" not in path.read_bytes()
        assert bytes(checkpoint) not in path.read_bytes()
    tapestry("lineage", "sign", adapter, "--state", state, "--identity", key)

    # Exporting again mends the links to a state folder that has moved.
    tapestry("export", state.rename(tmp_path / "moved"), "--out", tmp_path / "later", "--format", "peft")
    assert tapestry_json("sample", adapter, "the", "--max-tokens", 1)["tokens"]


def test_the_chat_line_of_a_final_adapter_works(state: Path, tmp_path: Path) -> None:
    (line,) = chat_lines(export_final_model(shutil.copytree(state, tmp_path / "state")))
    _, *words = shlex.split(line.partition(": ")[2])

    result = CliRunner().invoke(app, words, input="a question\n")

    assert result.exit_code == 0, result.output
    assert "type a message" in result.stderr
    assert result.stdout


def test_the_adapters_config_names_the_frozen_model_and_its_commit(adapter: Path) -> None:
    config = json.loads((adapter / "adapter_config.json").read_text())

    assert config["base_model_name_or_path"] == REPOSITORY
    assert config["revision"] == COMMIT


@pytest.mark.parametrize(
    ("export", "library", "phrase"),
    [("adapter", "peft", "AutoPeftModelForCausalLM"), ("merged", "transformers", "merged")],
)
def test_both_exports_name_the_frozen_model_and_no_local_path(
    export: str, library: str, phrase: str, state: Path, frozen_digest: str, request: pytest.FixtureRequest
) -> None:
    folder: Path = request.getfixturevalue(export)

    metadata = metadata_load(folder / "README.md") or {}
    assert metadata["library_name"] == library
    assert metadata["base_model"] == REPOSITORY
    assert metadata["license"] == "apache-2.0"

    card = (folder / "README.md").read_text()
    assert ORIGIN in card
    assert frozen_digest in card
    assert phrase in card

    assert {"LICENSE", "tokenizer.json", "chat_template.jinja"} <= {path.name for path in folder.iterdir()}
    local_path = str(state.parent).encode()
    assert not any(local_path in path.read_bytes() for path in folder.iterdir())


def test_a_gguf_has_the_merged_weights(state: Path, merged: Path, tmp_path: Path) -> None:
    tapestry("export", state, "--out", tmp_path / "out", "--format", "gguf", "--dtype", "float32")

    (gguf_file,) = (tmp_path / "out").glob("*.gguf")
    tensors = {tensor.name: tensor.data for tensor in GGUFReader(gguf_file).tensors}
    expected = load_file(merged / "model.safetensors")["model.layers.1.mlp.up_proj.weight"]
    assert (tensors["blk.1.ffn_up.weight"] == expected.numpy()).all()


def test_a_run_without_an_adapter_has_no_peft_folder(adopted_state: Path, tmp_path: Path) -> None:
    error = tapestry("export", adopted_state, "--out", tmp_path / "out", "--format", "peft", code=1)

    assert "leave --format out" in error


def test_the_final_model_is_the_adapter_and_is_written_once(state_without_frozen: Path, adapter: Path) -> None:
    folder = export_final_model(state_without_frozen)

    assert export_final_model(state_without_frozen) == folder
    assert not list(state_without_frozen.glob("*.before-*")), "the first export was not moved aside"
    for path in adapter.iterdir():
        assert (folder / path.name).read_bytes() == path.read_bytes()


def test_a_kill_during_the_final_export_stops_neither_the_next_start_nor_its_export(state_without_frozen: Path) -> None:
    state = state_without_frozen
    unfinished_export = state / ".final-model.new"
    unfinished_export.mkdir()
    (unfinished_export / "half.safetensors").write_bytes(b"half")
    (state / "traffic.json.7.new").touch()

    # When a peer starts, its store removes unfinished files, but not folders.
    DiskStore(state)
    assert list(state.glob("*.new")) == [unfinished_export]

    folder = export_final_model(state)
    assert (folder / "adapter_model.safetensors").exists()
    assert not unfinished_export.exists()
    assert not list(state.rglob("half.*"))


@pytest.mark.usefixtures("frozen_model_in_cache")
def test_every_source_gives_the_same_loss_and_sample_with_the_frozen_model(
    state: Path, adapter: Path, merged: Path, checkpoint: Path, text: Path
) -> None:
    trained_loss = compute_reference_loss(merged)
    frozen_loss = compute_reference_loss(checkpoint)
    sampled_texts: set[str] = set()

    for source in (state, adapter, merged):
        scores = tapestry_json("eval", source, "--text", text)
        assert scores["loss"] == pytest.approx(trained_loss, rel=1e-5)
        assert scores["round0"]["loss"] == pytest.approx(frozen_loss, rel=1e-5)
        assert abs(scores["change_percent"]) > 0.01

        sample = tapestry_json("sample", source, "the river", "--seed", 1, "--max-tokens", 4)
        assert sample["chat"]
        assert not sample["greedy"]
        sampled_texts.add(sample["text"])

    assert len(sampled_texts) == 1


def test_missing_frozen_weights_are_named_with_a_remedy(
    state_without_frozen: Path, adapter: Path, tmp_path: Path
) -> None:
    assert "through the run's invite" in tapestry("export", state_without_frozen, "--out", tmp_path / "out", code=1)
    assert "as base_model_name_or_path" in tapestry("sample", adapter, "the", code=1)


def test_a_merged_model_is_compared_with_round_0_only_given_the_right_frozen_weights(
    state: Path, merged: Path, text: Path
) -> None:
    evaluate = ("eval", merged, "--text", text)

    assert "give --initial-weights with the frozen model" in tapestry_json(*evaluate)["warnings"][0]
    assert tapestry_json(*evaluate, "--initial-weights", state)["round0"]
    assert "other frozen weights" in tapestry(*evaluate, "--initial-weights", merged, code=1)


def test_an_adapter_may_name_a_local_folder_only_with_the_right_frozen_weights(
    state: Path, adapter: Path, merged: Path, tmp_path: Path
) -> None:
    adapter_copy = shutil.copytree(adapter, tmp_path / "moved")
    config_file = adapter_copy / "adapter_config.json"
    config = config_file.read_text()

    config_file.write_text(config.replace(REPOSITORY, str(merged)))
    assert "other frozen weights" in tapestry("sample", adapter_copy, "the", code=1)

    config_file.write_text(config.replace(REPOSITORY, str(state / "frozen")))
    assert tapestry_json("sample", adapter_copy, "the", "--max-tokens", 1)["tokens"]


@pytest.mark.parametrize(("export", "relation"), [("adapter", "adapter"), ("merged", "merge")])
def test_lineage_names_the_frozen_model_its_licence_and_the_relation(
    export: str,
    relation: str,
    state: Path,
    state_without_frozen: Path,
    frozen_digest: str,
    key: Path,
    tmp_path: Path,
    request: pytest.FixtureRequest,
) -> None:
    """A model's lineage is a signed statement of where it came from."""
    folder = shutil.copytree(request.getfixturevalue(export), tmp_path / export)
    tapestry("lineage", "sign", folder, "--state", state, "--identity", key)

    verdict = tapestry_json("lineage", "verify", folder, "--state", state)
    assert verdict["origin"] == ORIGIN
    assert verdict["licence"] == "apache-2.0"
    assert verdict["frozen_digest"] == frozen_digest
    assert verdict["frozen_relation"] == relation
    assert verdict["coverage"]["weights"]

    # Merged weights can only be recomputed from the frozen ones.
    verdict = tapestry_json("lineage", "verify", folder, "--state", state_without_frozen)
    assert verdict["coverage"]["weights"] == (export == "adapter")

    # Every format has the same sentence, and two of them have fields for it as well.
    sentence = f"frozen model {ORIGIN}, licence apache-2.0, digest {frozen_digest}, relation {relation}"
    assert sentence in tapestry("lineage", "show", folder)
    for format_name in ("spdx", "cyclonedx", "eu-summary"):
        tapestry("lineage", "export", folder, "--format", format_name, "--out", tmp_path / format_name)
        assert sentence in (tmp_path / format_name).read_text()
    components = json.loads((tmp_path / "cyclonedx").read_text())["components"]
    (frozen_model,) = [component for component in components if "licenses" in component]
    assert frozen_model["name"] == ORIGIN
    assert frozen_model["licenses"] == [{"license": {"id": "Apache-2.0"}}]
    assert f"{relation}; {FROZEN_DIGEST} {frozen_digest}" in (tmp_path / "spdx").read_text()


def measure_memorisation(model: Path, canaries: Path) -> object:
    """Return the report of `audit extraction`, whether or not the model passes it."""
    argv = ("audit", "extraction", model, "--canaries", canaries, "--references", 3, "--threshold-bits", 2, "--json")
    result = CliRunner().invoke(app, [str(argument) for argument in argv])
    return json.loads(result.stdout)


def test_adapter_run_supports_scoring_extraction_tests_and_exit(
    state: Path, merged: Path, key: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state_copy = shutil.copytree(state, tmp_path / "state")

    # Signing the lineage can score the model on held-out text. It writes the model into the folder `shared-base`.
    data = write_labelled_data(tmp_path / "data", DataSet("held", label="open", language="de", uses=("evaluation",)))
    tapestry("lineage", "sign", "--state", state_copy, "--identity", key, "--data", data)
    assert "held-out de" in tapestry("lineage", "show", state_copy)

    # That model ranks a secret among the same random references exactly as the merged one does.
    canaries = tmp_path / "canaries"
    tapestry("audit", "canaries", "--out", canaries, "--count", 1)
    monkeypatch.setattr(random, "SystemRandom", lambda: random.Random(0))
    assert measure_memorisation(state_copy / "shared-base", canaries) == measure_memorisation(merged, canaries)

    # The archive that a leaving member takes home lacks the frozen weights, and says so.
    bundle = tmp_path / "bundle"
    restored = tmp_path / "restored"
    assert f"it lacks the frozen weights of {ORIGIN}" in tapestry(
        "exit", state_copy, "--out", bundle, "--identity", key
    )
    tapestry("exit", "restore", bundle, "--run-id", read_run(state).id, "--out", restored)
    assert "keep the folder `frozen`" in (restored / "HOW_TO_RESTORE.md").read_text()

    # With those weights put back, it gives the merged model again.
    (state_copy / "frozen").rename(restored / "state" / "frozen")
    tapestry("export", restored / "state", "--out", tmp_path / "again", "--dtype", "float32")
    assert (tmp_path / "again/model.safetensors").read_bytes() == (merged / "model.safetensors").read_bytes()


def test_a_members_fine_tuning_begins_with_the_merged_model_in_16_bits(state: Path, tmp_path: Path) -> None:
    tapestry("export", state, "--out", tmp_path / "merged")

    tapestry("build", "new", tmp_path / "build", "--base", state, "--data", MemberData(tmp_path / "data").folder)

    weights_file = tmp_path / "build/base/model.safetensors"
    assert weights_file.read_bytes() == (tmp_path / "merged/model.safetensors").read_bytes()
    assert {tensor.dtype for tensor in load_file(weights_file).values()} == {torch.bfloat16}


@LAB
def test_member_trains_signs_and_exits_with_its_own_derivative(state: Path, key: Path, tmp_path: Path) -> None:
    build = tmp_path / "build"
    member_data = MemberData(tmp_path / "data")
    tapestry("build", "new", build, "--base", state, "--data", member_data.folder, "--jurisdiction", "DE")
    tapestry("build", "cpt", build, "--data", PRIVATE_NOTES, "--steps", 20, "--batch-size", 2, "--sequence-length", 64)
    tapestry("lineage", "sign", build, "--identity", key)

    verdict = tapestry_json("lineage", "verify", build, "--state", state)
    exit_report = tapestry_json("exit", state, "--out", tmp_path / "bundle", "--identity", key, "--build", build)

    assert verdict["frozen_relation"] == "merge"
    assert verdict["coverage"]["weights"]
    assert verdict["frozen_digest"] in (build / "model" / "README.md").read_text()
    assert exit_report["models"] == ["state/shared-base", "builds/build/model"]
