"""Tests that `tapestry sample` and `tapestry eval` warn of withdrawn data in a build or a folder, as `export` does."""

import shutil
from pathlib import Path

import pytest
from typer.testing import CliRunner

from peers.cli.app import app
from peers.provenance.mark import BASE_FOLDER
from peers.provenance.withdrawn import AFFECTED_NOTICE
from peers.tools.build.folder import lock_build
from peers.tools.export.local_model import withdrawal_warnings
from peers.tools.export.write import export_final
from peers.tools.lineage.withdrawal_evidence import EVIDENCE_NAME
from swarm.sovereignty.withdrawn import WithdrawnData, add_withdrawn
from swarm.storage.shared_base import EXPORT
from tests.command_line import tapestry
from tests.unit.peers.tools.build.inputs import PRIVATE_NOTES
from tests.unit.peers.tools.export.adopted_run import tapestry_json
from tests.unit.peers.tools.export.builds import add_stage, begin_build
from tests.unit.peers.tools.lineage.withdrawn_run import WithdrawnRun

# peft itself uses the deprecated property.
pytestmark = pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated")
_SHORT_SAMPLE = ("a", "--greedy", "--max-tokens", "2")


def sample_warnings(model: Path) -> list[str]:
    return tapestry_json("sample", model, *_SHORT_SAMPLE)["warnings"]


def test_sample_and_eval_warn_of_an_affected_build_as_export_does(withdrawn_run: WithdrawnRun, tmp_path: Path) -> None:
    state = shutil.copytree(withdrawn_run.before, tmp_path / "state")
    build = add_stage(begin_build(tmp_path, state))
    text = tmp_path / "text.txt"
    text.write_text("Some text to score.")
    assert not sample_warnings(build)
    clean_sample = tapestry("sample", build, *_SHORT_SAMPLE)
    shutil.copytree(withdrawn_run.refused, state, dirs_exist_ok=True)

    with lock_build(build):  # a stage is training
        warnings = sample_warnings(build)

    assert "This build is affected" in warnings[-1]
    assert "\n".join(warnings) in tapestry("export", build, "--out", tmp_path / "out")
    assert set(warnings) <= set(tapestry_json("eval", build / "model", "--text", text)["warnings"])
    result = CliRunner().invoke(app, ["sample", str(build), *_SHORT_SAMPLE])
    assert result.stdout == clean_sample
    assert warnings[-1] in result.stderr


def test_sample_warns_of_a_stage_on_withdrawn_data(byte_model_state: Path, tmp_path: Path) -> None:
    state = shutil.copytree(byte_model_state, tmp_path / "state")
    build = add_stage(begin_build(tmp_path, state))
    add_withdrawn(state, WithdrawnData(id="02" * 32, salt=b"", at=5.0, kind="dataset", name=PRIVATE_NOTES))

    assert "stage 1-cpt was trained on data that you have withdrawn since" in sample_warnings(build)
    assert not withdrawal_warnings(build / BASE_FOLDER), "the base has not been through that stage"


def test_clean_build_needs_no_state_folder(byte_model_state: Path, tmp_path: Path) -> None:
    state = shutil.copytree(byte_model_state, tmp_path / "state")
    build = add_stage(begin_build(tmp_path, state))
    shutil.rmtree(state)

    assert not sample_warnings(build)


def test_working_copy_may_be_affected_once_data_is_withdrawn(withdrawn_run: WithdrawnRun) -> None:
    assert not withdrawal_warnings(withdrawn_run.before / EXPORT)
    assert "may affect this copy" in withdrawal_warnings(withdrawn_run.refused / EXPORT)[0]


def test_sample_warns_of_a_withdrawal_after_the_final_model(withdrawn_run: WithdrawnRun, tmp_path: Path) -> None:
    state = shutil.copytree(withdrawn_run.before, tmp_path / "state")
    final_model = export_final(state, lambda text: None)
    shutil.copytree(withdrawn_run.refused, state, dirs_exist_ok=True)

    assert sample_warnings(final_model) == sample_warnings(state) != []


def test_sample_warns_of_an_affected_export_whatever_happens_to_its_records(
    withdrawn_run: WithdrawnRun, tmp_path: Path
) -> None:
    out = tmp_path / "out"
    tapestry("export", withdrawn_run.refused, "--out", out)
    assert "This model is affected from round" in sample_warnings(out)[0]

    (out / EVIDENCE_NAME).write_text("damaged")
    assert "not known whether withdrawn data affects" in sample_warnings(out)[0]

    (out / EVIDENCE_NAME).unlink()
    assert sample_warnings(out) == [f"Its card says that it {AFFECTED_NOTICE}."]


def test_sample_does_not_warn_of_a_retrained_export(withdrawn_run: WithdrawnRun, tmp_path: Path) -> None:
    tapestry("export", withdrawn_run.retrained, "--out", tmp_path / "out")

    assert not sample_warnings(tmp_path / "out")
