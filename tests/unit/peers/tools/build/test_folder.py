"""Tests that a build's folder stays consistent if the machine stops between any two steps, and where it may be.

A *build* fine-tunes the Shared Base in *stages*. Its *manifest*, `build.json`, lists them and names the digest of the
folder `model`. A new model is prepared in `model.new`, while the old one waits in `model.before` until the manifest is
written. A running stage keeps its *plan* in a work folder, so that it can resume.
"""

import os
import shutil
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from peers.data.digests import weights_digest
from peers.tools.build.folder import (
    CARD,
    lock_build,
    new_folder,
    place_model,
    place_stage,
    recover_manifest,
    with_stage,
)
from peers.tools.build.manifest import BuildManifest, read_manifest, write_manifest
from peers.tools.build.plan import Plan, begin_or_resume, plan_of
from peers.tools.build.recipe import StageRequest
from peers.tools.build.settings import Canaries, Limits, Settings
from swarm.errors import StateError, UsageError
from tests.unit.peers.tools.build.manifests import make_data_used, make_manifest, make_stage, write_weights
from tests.unit.peers.tools.build.sync_recorder import SyncRecorder

MAX_FILE_OPERATIONS = 20


class PowerCutError(Exception):
    """The machine went down."""


def place_model_until_power_cut(build: Path, weights: Path, manifest: BuildManifest, *, operations: int) -> bool:
    """Install a model, cutting the power after this many renames, removals and links. Return whether it finished."""
    operations_left = operations

    def with_power_cut(operation: Callable[..., Any]) -> Callable[..., Any]:
        def run_unless_power_is_cut(*args: object, **kwargs: object) -> object:
            nonlocal operations_left
            if operations_left == 0:
                raise PowerCutError
            operations_left -= 1
            return operation(*args, **kwargs)

        return run_unless_power_is_cut

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Path, "rename", with_power_cut(Path.rename))
        patch.setattr(shutil, "rmtree", with_power_cut(shutil.rmtree))
        patch.setattr(os, "link", with_power_cut(os.link))
        try:
            place_model(build, weights, manifest)
        except PowerCutError:
            return False
    return True


def place_first_model(build: Path) -> BuildManifest:
    return place_model(build, write_weights(build / "first", value=1.0), make_manifest(make_stage()))


def test_model_and_manifest_match_after_a_crash_at_any_step(tmp_path: Path) -> None:
    crashes = 0
    for operations in range(MAX_FILE_OPERATIONS):
        build = tmp_path / f"build{operations}"
        second_manifest = with_stage(place_first_model(build), make_stage(2, parent="result 1"))
        second_weights = write_weights(build / "second", value=2.0)

        has_finished = place_model_until_power_cut(build, second_weights, second_manifest, operations=operations)
        recovered = recover_manifest(build)

        assert recovered.result is not None
        assert recovered.result.digest == weights_digest(build / "model")
        assert recovered.result.stage == len(recovered.stages)
        assert (build / "model" / CARD).is_file()
        assert not (build / "model.new").exists()
        assert not (build / "model.before").exists()
        if has_finished:
            break
        crashes += 1

    assert 3 < crashes < MAX_FILE_OPERATIONS, "the loop has tried several crashes, and reached the end"


def test_files_are_synced_before_the_manifest_that_lists_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    build = tmp_path / "build"
    weights = write_weights(build / "trained", value=1.0)
    write_weights(build / "base", value=0.0)
    recorder = SyncRecorder(monkeypatch, commit_file="build.json")
    write_weights(build / "1-cpt", value=2.0, name="adapter_model.safetensors")
    (build / "1-cpt" / "canaries.json").write_text("{}")

    place_model(build, weights, make_manifest(make_stage()))

    for folder in (build / "base", build / "1-cpt", build / "model"):
        for path in (folder, *folder.iterdir()):
            assert recorder.was_synced_before_commit(path), path


def test_half_written_model_is_replaced_by_the_one_in_the_manifest(tmp_path: Path) -> None:
    build = tmp_path / "build"
    manifest = place_first_model(build)
    (build / "model").rename(build / "model.before")
    (build / "model").mkdir()

    assert recover_manifest(build) == manifest

    assert not (build / "model.before").exists()
    assert manifest.result is not None
    assert weights_digest(build / "model") == manifest.result.digest


def test_first_model_missing_from_the_manifest_is_deleted(tmp_path: Path) -> None:
    build = tmp_path / "build"
    write_weights(build / "model", value=1.0)
    write_manifest(build, make_manifest())

    assert recover_manifest(build).result is None

    assert not (build / "model").exists()


def test_a_stage_that_was_refused_is_replaced_by_the_next_attempt() -> None:
    manifest = with_stage(make_manifest(make_stage(1)), make_stage(2, verdict="refused", reasons=("no",)))
    assert [stage.verdict for stage in manifest.stages] == ["accepted", "refused"]
    assert manifest.latest_digest == "result 1"

    manifest = with_stage(manifest, make_stage(2))
    assert [stage.verdict for stage in manifest.stages] == ["accepted", "accepted"]
    assert manifest.latest_digest == "result 2"


def test_stage_folder_holds_the_adapter_for_lora_and_otherwise_the_whole_model(tmp_path: Path) -> None:
    worker_output = tmp_path / "out"
    write_weights(worker_output / "stage", value=1.0, name="adapter_model.safetensors")
    write_weights(worker_output / "model", value=2.0)
    stage_folder = tmp_path / "1-cpt"

    adapter_digest = place_stage(worker_output, "lora", stage_folder)
    assert os.listdir(stage_folder) == ["adapter_model.safetensors"]

    model_digest = place_stage(worker_output, "full", stage_folder)
    assert os.listdir(stage_folder) == ["model.safetensors"]
    assert model_digest != adapter_digest


@pytest.fixture
def data(tmp_path: Path) -> Path:
    folder = tmp_path / "data"
    folder.mkdir()
    return folder


def create_folder(build: Path, data: Path) -> None:
    with new_folder(build, data):
        pass


def test_new_folder_is_private_and_never_overwritten(data: Path, tmp_path: Path) -> None:
    build = tmp_path / "build"
    (tmp_path / "charter.toml").touch()  # A charter alone does not make the parent a peer's state folder.

    create_folder(build, data)

    assert not build.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO)
    with pytest.raises(UsageError, match="exists already and is not overwritten"):
        create_folder(build, data)


def test_new_folder_is_removed_after_an_interrupt(data: Path, tmp_path: Path) -> None:
    with pytest.raises(KeyboardInterrupt), new_folder(tmp_path / "build", data):
        raise KeyboardInterrupt

    assert not (tmp_path / "build").exists()


def test_new_folder_needs_an_existing_parent(data: Path, tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="does not exist"):
        create_folder(tmp_path / "none" / "build", data)


def test_build_may_not_be_inside_a_state_or_data_folder(data: Path, tmp_path: Path) -> None:
    state = tmp_path / "state"
    (state / "builds").mkdir(parents=True)
    (state / "ledger.jsonl").touch()

    with pytest.raises(StateError, match="is the data folder"):
        create_folder(data / "build", data)
    with pytest.raises(StateError, match="a peer's state folder, which its network process can open"):
        create_folder(state / "builds" / "first", data)


def lock_and_release(build: Path) -> None:
    with lock_build(build):
        pass


def test_build_is_locked_against_a_second_command(tmp_path: Path) -> None:
    with lock_build(tmp_path), pytest.raises(StateError, match="another command is at work"):
        lock_and_release(tmp_path)

    lock_and_release(tmp_path)  # The lock is free again.


def test_a_missing_build_cannot_be_locked(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="does not exist"):
        lock_and_release(tmp_path / "none")


def test_manifest_is_read_as_it_was_written(tmp_path: Path) -> None:
    write_manifest(tmp_path, make_manifest(make_stage()))

    assert read_manifest(tmp_path) == make_manifest(make_stage())


def test_missing_manifest_is_refused(tmp_path: Path) -> None:
    with pytest.raises(StateError, match=r"holds no build\.json: begin with"):
        read_manifest(tmp_path)


@pytest.mark.parametrize(
    ("content", "cause"), [("{", "is damaged"), ('{"version": 2}', "is of version 2"), ('{"version": 1}', "damaged")]
)
def test_damaged_or_newer_manifest_is_refused(content: str, cause: str, tmp_path: Path) -> None:
    (tmp_path / "build.json").write_text(content)

    with pytest.raises(StateError, match=cause):
        read_manifest(tmp_path)


REQUEST = StageRequest("cpt", ("notes",), "lora", Settings(), Canaries(), Limits())
NOTES = make_data_used("notes")
CHANGED_NOTES = make_data_used("notes", digest="another content")
PLAN = plan_of(REQUEST, [NOTES], parent="base")


def test_interrupted_stage_resumes_with_the_same_canaries_and_its_checkpoint(tmp_path: Path) -> None:
    """Canaries are random secrets that a stage plants in its data, so they are drawn once and stored in its plan."""
    work = tmp_path / "work"
    begun = begin_or_resume(work, PLAN)
    checkpoint = work / "trainer" / "checkpoint"
    checkpoint.touch()

    resumed = begin_or_resume(work, PLAN)

    assert begun.is_like(PLAN)
    assert len({canary.secret for canary in begun.planted}) == Canaries().count
    assert resumed == begun
    assert checkpoint.exists()


@pytest.mark.parametrize(
    "other_plan",
    [
        pytest.param(plan_of(REQUEST, [CHANGED_NOTES], parent="base"), id="changed data"),
        pytest.param(plan_of(REQUEST, [NOTES], parent="another base"), id="other weights to begin from"),
        pytest.param(plan_of(REQUEST, [NOTES, make_data_used("more")], parent="base"), id="more data"),
        pytest.param(msgspec.structs.replace(PLAN, extraction=1), id="documents that are extracted differently"),
    ],
)
def test_interrupted_stage_begins_anew_with_another_plan(other_plan: Plan, tmp_path: Path) -> None:
    work = tmp_path / "work"
    begun = begin_or_resume(work, PLAN)
    checkpoint = work / "trainer" / "checkpoint"
    checkpoint.touch()

    assert begin_or_resume(work, other_plan) != begun

    assert not checkpoint.exists()


def test_interrupted_stage_begins_anew_if_its_stored_plan_is_damaged(tmp_path: Path) -> None:
    work = tmp_path / "work"
    begun = begin_or_resume(work, PLAN)
    (work / "plan.json").write_bytes(b"{")

    assert begin_or_resume(work, PLAN).planted != begun.planted


def test_stage_plan_depends_only_on_what_affects_the_weights() -> None:
    stage = make_stage()
    finished_plan = plan_of(stage, stage.data, stage.parent)
    with_other_limits = StageRequest("cpt", ("notes",), "lora", Settings(), Canaries(), Limits(retention_factor=9.0))

    assert plan_of(with_other_limits, [NOTES], parent="base") == finished_plan
    assert plan_of(with_other_limits, [CHANGED_NOTES], parent="base") != finished_plan
