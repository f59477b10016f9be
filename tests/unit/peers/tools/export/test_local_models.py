"""Tests `tapestry export` from a build or a model folder: what it writes, what it claims, and what it refuses.

A *build* fine-tunes the Shared Base in stages. It is private, and its *manifest* has the digests of its weights.
"""

import json
import re
import shutil
import stat
from pathlib import Path
from typing import Any

import pytest
import torch
from gguf import GGUFReader
from huggingface_hub.repocard import metadata_load

from peers.data.digests import weights_digest
from peers.models.dry_run import logits_of
from peers.models.weights import load_model
from peers.provenance.mark import DOMAIN_KEY, SOVEREIGN, is_sovereign
from peers.provenance.withdrawn import AFFECTED_NOTICE
from peers.tools.build.folder import lock_build, with_stage
from peers.tools.build.manifest import read_manifest, write_manifest
from peers.tools.export.write import export_final
from swarm.sovereignty.ledger import LEDGER_NAME
from swarm.sovereignty.withdrawn import WithdrawnData, add_withdrawn
from tests.command_line import tapestry
from tests.unit.peers.tools.build.inputs import PRIVATE_NOTES, ROUNDS
from tests.unit.peers.tools.build.manifests import make_stage
from tests.unit.peers.tools.export.adopted_run import tapestry_json
from tests.unit.peers.tools.export.builds import add_stage, begin_build
from tests.unit.peers.tools.export.full_disk import limit_file_size
from tests.unit.peers.tools.lineage.withdrawn_run import WithdrawnRun

# peft itself uses the deprecated property.
pytestmark = pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated")
WRONG_USAGE = 2


@pytest.fixture(scope="module")
def original_build(adopted_state: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    build = begin_build(tmp_path_factory.mktemp("build"), adopted_state)
    return add_stage(add_stage(build, "cpt", rank=2), "sft", rank=3)


@pytest.fixture
def build(original_build: Path, tmp_path: Path) -> Path:
    """A build with two LoRA stages of different ranks. A test may change it."""
    return shutil.copytree(original_build, tmp_path / "my build")


@pytest.fixture
def folder(checkpoint: Path, tmp_path: Path) -> Path:
    """A model in bfloat16 that comes from no run. A test may change it."""
    return shutil.copytree(checkpoint, tmp_path / "plain")


@pytest.fixture
def out(tmp_path: Path) -> Path:
    return tmp_path / "out"


def refusal(source: Path, out: Path, *options: object, code: int = 1) -> str:
    """Return the message of an export that must fail, and must leave nothing."""
    message = tapestry("export", source, "--out", out, *options, code=code)
    assert not list(out.parent.glob(f"*{out.name}*"))
    return message


def gguf_field(out: Path, key: str) -> Any:
    (path,) = out.glob("*.gguf")
    return GGUFReader(path).fields[key].contents()


@pytest.mark.parametrize("part", ["", "model"])
def test_a_build_is_exported_bit_for_bit_and_stays_private(part: str, build: Path, out: Path) -> None:
    report = tapestry_json("export", build / part, "--out", out)

    assert weights_digest(out) == weights_digest(build / "model")
    assert (report["verified"], report["private"], report["round"]) == ("manifest", True, ROUNDS)
    assert is_sovereign(out)
    assert stat.S_IMODE(out.stat().st_mode) == 0o700
    card = (out / "README.md").read_text()
    assert "Stage 2, instruction tuning" in card
    assert "the digests in its manifest" in card


def test_a_builds_gguf_is_marked_and_has_a_modelfile(build: Path, out: Path) -> None:
    report = tapestry_json("export", build, "--out", out, "--format", "gguf")

    assert {"my-build.gguf", "Modelfile", "README.md"} <= set(report["files"])
    assert gguf_field(out, DOMAIN_KEY) == SOVEREIGN


def test_a_builds_stages_become_one_adapter_that_computes_its_model(build: Path, out: Path) -> None:
    report = tapestry_json("export", build, "--out", out, "--format", "peft")

    (example,) = re.findall(r"```python(.*?)```", (out / "README.md").read_text(), re.DOTALL)
    variables: dict[str, Any] = {}
    exec(example.replace("FOLDER", str(out)).replace("BASE", str(build / "base")), variables)
    logits = logits_of(variables["model"])
    torch.testing.assert_close(logits, logits_of(load_model(build / "model")))
    assert not torch.allclose(logits, logits_of(load_model(build / "base")), atol=1e-3)
    assert is_sovereign(out)
    assert "canaries.json" not in report["files"]
    assert (metadata_load(out / "README.md") or {})["library_name"] == "peft"


def test_a_build_that_trained_all_weights_has_no_adapter(build: Path, out: Path) -> None:
    add_stage(build, "dpo", "full")

    assert "stage 3-dpo trained all weights" in refusal(build, out, "--format", "peft")


@pytest.mark.parametrize(("file", "form"), [("model/model", "gguf"), ("1-cpt/adapter_model", "peft")])
def test_a_build_whose_weights_were_changed_is_refused(file: str, form: str, build: Path, out: Path) -> None:
    path = build / f"{file}.safetensors"
    path.write_bytes(path.read_bytes()[:-4] + b"edit")

    assert "not those on record" in refusal(build, out, "--format", form)


def refuse_next_stage(build: Path) -> None:
    manifest = read_manifest(build)
    stage = make_stage(len(manifest.stages) + 1, verdict="refused", reasons=("it forgets French",))
    write_manifest(build, with_stage(manifest, stage))


def test_a_build_without_an_accepted_stage_is_refused(adopted_state: Path, tmp_path: Path, out: Path) -> None:
    build = begin_build(tmp_path, adopted_state)
    assert "has no model yet: finish a stage" in refusal(build, out)
    assert "has no model yet" in tapestry("sample", build, "a", code=1)

    refuse_next_stage(build)
    assert "refused stage 1-cpt (it forgets French)" in refusal(build, out)


def test_a_later_stage_that_is_unfinished_or_refused_is_named(build: Path, tmp_path: Path) -> None:
    (build / "work" / "3-cpt").mkdir(parents=True)
    (warning,) = tapestry_json("export", build, "--out", tmp_path / "first")["warnings"]
    assert warning == "stage 3-cpt is unfinished, so the model ends with stage 2"

    refuse_next_stage(build)
    (warning,) = tapestry_json("export", build, "--out", tmp_path / "second")["warnings"]
    assert "refused stage 3-cpt (it forgets French), so the model ends with stage 2" in warning


def test_a_build_that_is_being_trained_is_refused(build: Path, out: Path) -> None:
    with lock_build(build):
        assert "another command is at work" in refusal(build, out)


@pytest.mark.parametrize("part", ["base", "1-cpt"])
def test_other_parts_of_a_build_point_to_the_build(part: str, build: Path, out: Path) -> None:
    assert "only a part of a build" in refusal(build / part, out, code=WRONG_USAGE)


def test_an_output_inside_the_source_is_refused(build: Path, folder: Path, tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(folder)

    assert "would be inside" in refusal(build / "model", build / "out", code=WRONG_USAGE)
    assert "would be inside" in refusal(folder, tmp_path / "link" / "out", code=WRONG_USAGE)


def test_a_private_model_is_not_written_into_a_state_folder(build: Path, tmp_path: Path) -> None:
    (tmp_path / LEDGER_NAME).touch()

    assert "network process" in refusal(build, tmp_path / "out")


def test_a_signature_is_not_copied_to_other_files(build: Path, out: Path) -> None:
    (build / "model" / "statement.dsse.json").write_text("{}")

    report = tapestry_json("export", build, "--out", out)

    assert "statement.dsse.json" not in report["files"]
    assert "not signed" in report["warnings"][0]


def test_a_later_withdrawal_reaches_every_export_of_a_build(withdrawn_run: WithdrawnRun, tmp_path: Path) -> None:
    state = shutil.copytree(withdrawn_run.before, tmp_path / "state")
    build = add_stage(begin_build(tmp_path, state))
    shutil.copytree(withdrawn_run.refused, state, dirs_exist_ok=True)

    assert "This build is affected" in tapestry("export", build, "--out", tmp_path / "hf")
    assert "Its card says that it is affected" in tapestry("export", tmp_path / "hf", "--out", tmp_path / "again")
    report = tapestry_json("export", tmp_path / "again", "--out", tmp_path / "gguf", "--format", "gguf")

    assert report["affected"]
    assert report["private"]
    assert AFFECTED_NOTICE in (tmp_path / "gguf" / "README.md").read_text()
    assert AFFECTED_NOTICE in gguf_field(tmp_path / "gguf", "general.description")


def test_the_card_names_a_stage_on_withdrawn_data_but_not_the_data(byte_model_state: Path, tmp_path: Path) -> None:
    state = shutil.copytree(byte_model_state, tmp_path / "state")
    build = add_stage(begin_build(tmp_path, state))
    add_withdrawn(state, WithdrawnData(id="02" * 32, salt=b"", at=5.0, kind="dataset", name=PRIVATE_NOTES))

    assert tapestry_json("export", build, "--out", tmp_path / "out")["affected"]

    added_section = (tmp_path / "out" / "README.md").read_text().partition("## This export")[2]
    assert "stage 1 was trained on data that its member has withdrawn" in added_section
    assert PRIVATE_NOTES not in added_section
    assert str(tmp_path) not in added_section

    shutil.rmtree(state)
    (warning,) = tapestry_json("export", build, "--out", tmp_path / "later")["warnings"]
    assert "data may have been withdrawn since" in warning


def test_a_final_model_learns_of_a_withdrawal_from_its_state_folder(
    withdrawn_run: WithdrawnRun, tmp_path: Path, out: Path
) -> None:
    state = shutil.copytree(withdrawn_run.before, tmp_path / "state")
    final_model = export_final(state, lambda text: None)
    shutil.copytree(withdrawn_run.refused, state, dirs_exist_ok=True)

    report = tapestry_json("export", final_model, "--out", out, "--format", "gguf")

    assert [entry["effect"] for entry in report["withdrawals"]] == ["counted"]
    assert AFFECTED_NOTICE in (out / "README.md").read_text()


def test_an_earlier_export_can_still_be_checked_against_its_run(
    exported_model: Path, adopted_state: Path, out: Path
) -> None:
    report = tapestry_json("export", exported_model, "--out", out)

    assert (report["verified"], report["private"], report["round"]) == ("nothing", False, ROUNDS)
    assert "were not verified again" in (out / "README.md").read_text()
    assert "the weights are the base" in tapestry("lineage", "verify", out, "--state", adopted_state)


def test_an_earlier_export_gives_the_same_tensors_as_its_run(
    exported_model: Path, adopted_state: Path, tmp_path: Path
) -> None:
    def tensors_from(source: Path, out: Path) -> dict[str, bytes]:
        tapestry("export", source, "--out", out, "--format", "gguf")
        return {tensor.name: tensor.data.tobytes() for tensor in GGUFReader(next(out.glob("*.gguf"))).tensors}

    assert tensors_from(exported_model, tmp_path / "first") == tensors_from(adopted_state, tmp_path / "second")


def test_only_a_models_own_files_leave_a_folder(folder: Path, out: Path) -> None:
    for name in ("training_args.bin", "notes.txt", "optimizer.safetensors"):
        (folder / name).write_text("private")

    screen = tapestry("export", folder, "--out", out)

    assert "without verifying its weights" in screen
    assert not any(b"private" in path.read_bytes() for path in out.iterdir())
    assert (out / "LICENSE").read_text() == "the terms"
    assert (metadata_load(out / "README.md") or {})["license"] == "apache-2.0"
    assert torch.equal(logits_of(load_model(out)), logits_of(load_model(folder)))


@pytest.mark.parametrize(
    ("options", "code", "cause"),
    [
        (("--round", 1), WRONG_USAGE, "--round is for a state folder or an invite"),
        (("--identity", "key"), WRONG_USAGE, "--identity is for a state folder or an invite"),
        (("--dtype", "float32"), WRONG_USAGE, "stored in bfloat16"),
        (("--format", "peft"), 1, "no adapter"),
    ],
)
def test_an_option_that_does_not_suit_a_folder_is_refused(
    options: tuple[object, ...], code: int, cause: str, folder: Path, out: Path
) -> None:
    assert cause in refusal(folder, out, *options, code=code)


@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        ("tokenizer.json", None, "which a GGUF needs"),
        ("model.safetensors", None, "lacks some or all of its safetensors files"),
        ("model.safetensors", "cut", "is damaged"),
        ("config.json", None, "without a config.json"),
        ("config.json", "[", "transformers cannot load"),
        ("config.json", json.dumps({"model_type": "own", "auto_map": {"AutoConfig": "own.Config"}}), "its own code"),
        ("generation_config.json", json.dumps({"do_sample": True, "top_k": "1\nFROM x"}), "no usable number"),
    ],
)
def test_a_damaged_folder_is_refused(name: str, content: str | None, cause: str, folder: Path, out: Path) -> None:
    if content is None:
        (folder / name).unlink()
    else:
        (folder / name).write_text(content)

    assert cause in refusal(folder, out, "--format", "gguf")


def test_a_folder_without_a_model_is_refused(tmp_path: Path, out: Path) -> None:
    (tmp_path / "empty").mkdir()
    assert "nor a model folder" in refusal(tmp_path / "empty", out, code=WRONG_USAGE)

    (tmp_path / "empty" / "model.gguf").touch()
    assert "cannot be converted back" in refusal(tmp_path / "empty", out, code=WRONG_USAGE)


def test_a_disk_that_fills_leaves_no_part_of_a_builds_export(build: Path, tmp_path: Path, out: Path) -> None:
    tapestry("export", build, "--out", tmp_path / "first")  # imports everything

    with limit_file_size(20_000):
        assert "make room" in refusal(build, out)
