"""A build's folder and manifest stay consistent if the machine stops between any two steps."""

import os
import shutil
from pathlib import Path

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
from peers.tools.build.plan import begin_or_resume, plan_of
from peers.tools.build.recipe import StageRequest
from peers.tools.build.settings import Canaries, Limits, Settings
from swarm.errors import StateError, UsageError
from tests.unit.peers.tools.build.manifests import make_data_used, make_manifest, make_stage, write_weights
from tests.unit.peers.tools.build.sync_recorder import SyncRecorder


class PowerCutError(Exception):
    """The machine went down."""


def steps_of(build: Path, second: BuildManifest, monkeypatch: pytest.MonkeyPatch, stop_at: int) -> bool:
    """Installs a second model, and simulates a crash before step `stop_at`. Returns True if it finished."""
    left = stop_at

    def counted(step):
        def counting(*arguments, **more):
            nonlocal left
            if left == 0:
                raise PowerCutError
            left -= 1
            return step(*arguments, **more)

        return counting

    with monkeypatch.context() as patch:
        patch.setattr(Path, "rename", counted(Path.rename))
        patch.setattr(shutil, "rmtree", counted(shutil.rmtree))
        patch.setattr(os, "link", counted(os.link))
        try:
            place_model(build, build / "made", second)
        except PowerCutError:
            return False
    return True


def test_model_and_manifest_match_after_a_crash_at_any_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ended = False
    for stop_at in range(20):
        build = tmp_path / f"build{stop_at}"
        write_weights(build / "first", 1.0)
        first = place_model(build, build / "first", make_manifest(make_stage()))
        write_weights(build / "made", 2.0)
        second = with_stage(first, make_stage(2, parent="result 1"))
        ended = steps_of(build, second, monkeypatch, stop_at)
        found = recover_manifest(build)
        assert found.result is not None
        assert found.result.digest == weights_digest(build / "model")
        assert found.result.stage == len(found.stages)
        assert (build / "model" / CARD).is_file()
        assert not (build / "model.new").exists()
        assert not (build / "model.before").exists()
        if ended:
            break
    assert ended, stop_at
    assert stop_at > 3, stop_at


def test_files_are_synced_before_the_manifest_that_lists_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    build = tmp_path / "build"
    write_weights(build / "made", 1.0)
    write_weights(build / "base", 0.0)
    disk = SyncRecorder(monkeypatch, "build.json")
    write_weights(build / "1-cpt", 2.0, "adapter_model.safetensors")
    (build / "1-cpt" / "canaries.json").write_text("{}")
    place_model(build, build / "made", make_manifest(make_stage()))
    folders = [build / name for name in ("base", "1-cpt", "model")]
    assert disk.is_synced(*folders, *(path for folder in folders for path in folder.iterdir()))


def test_half_written_model_is_replaced_by_the_one_in_the_manifest(tmp_path: Path) -> None:
    build = tmp_path / "build"
    write_weights(build / "first", 1.0)
    first = place_model(build, build / "first", make_manifest(make_stage()))
    (build / "model").rename(build / "model.before")
    (build / "model").mkdir()
    assert recover_manifest(build) == first
    assert not (build / "model.before").exists()
    assert first.result is not None
    assert weights_digest(build / "model") == first.result.digest


def test_first_model_missing_from_the_manifest_is_deleted(tmp_path: Path) -> None:
    build = tmp_path / "build"
    write_weights(build / "model", 1.0)
    write_manifest(build, make_manifest())
    assert recover_manifest(build).result is None
    assert not (build / "model").exists()


def test_a_stage_that_was_refused_is_replaced_by_the_next_attempt() -> None:
    refused = make_stage(2, verdict="refused", reasons=("no",))
    build = with_stage(make_manifest(make_stage()), refused)
    assert [each.verdict for each in build.stages] == ["accepted", "refused"]
    assert build.latest_digest == "result 1"
    build = with_stage(build, make_stage(2))
    assert [each.verdict for each in build.stages] == ["accepted", "accepted"]
    assert build.latest_digest == "result 2"


def test_stage_folder_holds_the_workers_output(tmp_path: Path) -> None:
    write_weights(tmp_path / "out" / "stage", 1.0, "adapter_model.safetensors")
    write_weights(tmp_path / "out" / "model", 2.0)
    digest = place_stage(tmp_path / "out", "lora", tmp_path / "1-cpt")
    assert [path.name for path in (tmp_path / "1-cpt").iterdir()] == ["adapter_model.safetensors"]
    assert place_stage(tmp_path / "out", "full", tmp_path / "1-cpt") != digest
    assert [path.name for path in (tmp_path / "1-cpt").iterdir()] == ["model.safetensors"]


def test_build_may_not_be_inside_a_state_or_data_folder(tmp_path: Path) -> None:
    data = tmp_path / "data"
    data.mkdir()
    (tmp_path / "charter.toml").touch()  # a charter alone does not make this a peer's state folder
    with pytest.raises(KeyboardInterrupt), new_folder(tmp_path / "build", data):
        raise KeyboardInterrupt
    assert not (tmp_path / "build").exists()
    with new_folder(tmp_path / "build", data):
        pass
    assert (tmp_path / "build").stat().st_mode & 0o077 == 0
    with pytest.raises(UsageError, match="exists already and is not overwritten"), new_folder(tmp_path / "build", data):
        pass
    with pytest.raises(UsageError, match="does not exist"), new_folder(tmp_path / "none" / "build", data):
        pass
    with pytest.raises(StateError, match="is the data folder"), new_folder(data / "build", data):
        pass
    (tmp_path / "state" / "builds").mkdir(parents=True)
    (tmp_path / "state" / "ledger.jsonl").touch()
    with (
        pytest.raises(StateError, match="a peer's state folder, which its network process can open"),
        new_folder(tmp_path / "state" / "builds" / "first", data),
    ):
        pass


def test_build_is_locked_against_a_second_command(tmp_path: Path) -> None:
    with lock_build(tmp_path), pytest.raises(StateError, match="another command is at work"), lock_build(tmp_path):
        pass
    with lock_build(tmp_path):
        pass
    with pytest.raises(UsageError, match="does not exist"), lock_build(tmp_path / "none"):
        pass


def test_missing_or_damaged_manifest_is_refused(tmp_path: Path) -> None:
    with pytest.raises(StateError, match=r"holds no build\.json: begin with"):
        read_manifest(tmp_path)
    write_manifest(tmp_path, make_manifest(make_stage()))
    assert read_manifest(tmp_path) == make_manifest(make_stage())
    path = tmp_path / "build.json"
    for data, cause in ((b"{", "is damaged"), (b'{"version": 2}', "is of version 2"), (b'{"version": 1}', "damaged")):
        path.write_bytes(data)
        with pytest.raises(StateError, match=cause):
            read_manifest(tmp_path)


def test_interrupted_stage_resumes_only_with_the_same_plan(tmp_path: Path) -> None:
    asked = StageRequest("cpt", ("notes",), "lora", Settings(), Canaries(), Limits())
    wanted = plan_of(asked, [make_data_used("notes")], "base")
    plan = begin_or_resume(tmp_path / "work", wanted)
    assert len({canary.secret for canary in plan.planted}) == Canaries().count
    assert plan.is_like(wanted)
    checkpoint = tmp_path / "work" / "trainer" / "checkpoint"
    checkpoint.touch()
    assert begin_or_resume(tmp_path / "work", wanted) == plan
    assert checkpoint.exists()
    for other in (
        plan_of(asked, [make_data_used("notes", digest="another content")], "base"),
        plan_of(asked, [make_data_used("notes")], "another base"),
        plan_of(asked, [make_data_used("notes"), make_data_used("more")], "base"),
    ):
        checkpoint.touch()
        assert begin_or_resume(tmp_path / "work", other) != plan
        assert not checkpoint.exists()
    (tmp_path / "work" / "plan.json").write_bytes(b"{")
    assert begin_or_resume(tmp_path / "work", wanted).planted != plan.planted


def test_stage_plan_depends_only_on_what_affects_the_weights() -> None:
    done = make_stage()
    asked = StageRequest("cpt", ("notes",), "lora", Settings(), Canaries(), Limits(retention_factor=9.0))
    assert plan_of(done, done.data, done.parent) == plan_of(asked, [make_data_used("notes")], "base")
    assert plan_of(done, done.data, done.parent) != plan_of(asked, [make_data_used("notes", digest="another")], "base")
