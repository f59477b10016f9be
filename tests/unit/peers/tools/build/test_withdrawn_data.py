"""Tests that builds on a Shared Base which has seen withdrawn data are reported as affected.

`withdrawn_run` has a peer's state folder from before the withdrawal, from a run that was not retrained, and from one
that was. No model is trained or scored: stages have made-up weights, and a stand-in replaces the worker process.
"""

import json
import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from peers.data.digests import weights_digest
from peers.privacy.extraction import new_canaries, write_canaries
from peers.tools.build.folder import place_model
from peers.tools.build.jobs import WEIGHTS_FOLDER, Done, Rebase
from peers.tools.build.manifest import read_manifest
from peers.tools.build.rebase import rebase
from peers.tools.build.sandboxed import WorkerOutcome
from swarm.node.lifecycle.export_log import read_exports
from swarm.sovereignty.withdrawn import WithdrawnData, add_withdrawn
from tests.command_line import tapestry
from tests.unit.peers.tools.build.command_line import create_build, tapestry_build
from tests.unit.peers.tools.build.inputs import PRIVATE_NOTES, MemberData
from tests.unit.peers.tools.build.manifests import GOOD_EVALUATION, make_data_used, make_stage, write_weights
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY
from tests.unit.peers.tools.lineage.withdrawn_run import CLEAN_ROUND, WithdrawnRun


@pytest.fixture
def key(tmp_path: Path) -> Path:
    OWN_IDENTITY.save(tmp_path / "peer.key")
    return tmp_path / "peer.key"


@pytest.fixture
def state(withdrawn_run: WithdrawnRun, tmp_path: Path) -> Path:
    """The peer's folder before the withdrawal, which a test may bring up to date."""
    return Path(shutil.copytree(withdrawn_run.before, tmp_path / "state"))


def catch_up(state: Path, later: Path) -> None:
    shutil.rmtree(state)
    shutil.copytree(later, state)


def make_finished_build(state: Path, data: MemberData, *options: object) -> Path:
    """Return a build with one LoRA stage and a model."""
    build = create_build(data.folder.with_name("acme-1"), state, data.folder, *options)
    manifest = read_manifest(build)
    adapter = write_weights(build / "1-cpt", value=1.0, name="adapter_model.safetensors")
    write_canaries(adapter / "canaries.json", new_canaries(1))
    stage = make_stage(1, manifest.base.weights, result=weights_digest(adapter), data=(make_data_used(PRIVATE_NOTES),))
    weights = write_weights(data.folder.with_name("weights"), value=9.0)
    place_model(build, weights, replace(manifest, stages=(stage,)))
    return build


def shown_effects(build: Path, *options: object) -> list[str]:
    report = json.loads(tapestry_build("show", build, "--json", *options))
    return [entry["effect"] for entry in report["withdrawals"]]


def test_a_new_build_on_an_affected_base_says_so(withdrawn_run: WithdrawnRun, member_data: MemberData) -> None:
    build = member_data.folder.with_name("acme-1")

    screen = tapestry_build("new", build, "--base", withdrawn_run.refused, "--data", member_data.folder)

    assert "Its Shared Base is affected from round" in screen
    assert "This build is affected" in screen
    assert "run the recipe on a new build" in screen
    assert str(build) in [entry.path for entry in read_exports(withdrawn_run.run_id)]


def test_an_existing_build_learns_of_a_later_withdrawal(
    withdrawn_run: WithdrawnRun, state: Path, member_data: MemberData, key: Path
) -> None:
    build = make_finished_build(state, member_data)
    tapestry("lineage", "sign", build, "--identity", key)
    assert shown_effects(build) == []
    assert shown_effects(build, "--state", withdrawn_run.refused) == ["counted"]

    catch_up(state, withdrawn_run.retrained)

    assert shown_effects(build) == ["rolled-back"]
    assert "is affected by withdrawn data" in tapestry("lineage", "verify", build, "--state", state, code=1)
    assert "This model is affected" in tapestry("lineage", "sign", build, "--identity", key, code=1)
    # The member can still leave with it.
    bundle = tapestry("exit", state, "--out", key.with_name("bundle"), "--build", build, "--identity", key)
    assert "affected by withdrawn data: builds/acme-1/model\n" in bundle


def test_a_build_remembers_a_withdrawal_when_its_state_folder_is_gone(
    withdrawn_run: WithdrawnRun, state: Path, member_data: MemberData
) -> None:
    catch_up(state, withdrawn_run.refused)
    build = make_finished_build(state, member_data)

    shutil.rmtree(state)

    assert shown_effects(build) == ["counted"]
    assert "**This model is affected" in (build / "model" / "README.md").read_text()


def test_a_stage_on_the_members_own_withdrawn_data_is_named(state: Path, member_data: MemberData) -> None:
    build = make_finished_build(state, member_data, "--round", 0)
    add_withdrawn(state, WithdrawnData(id="01" * 32, salt=b"", at=5.0, kind="dataset", name="other text"))
    assert not json.loads(tapestry_build("show", build, "--json"))["affected"]

    add_withdrawn(state, WithdrawnData(id="02" * 32, salt=b"", at=5.0, kind="dataset", name=PRIVATE_NOTES))

    assert json.loads(tapestry_build("show", build, "--json"))["affected"]
    assert "stage 1-cpt was trained on data that you have withdrawn since" in tapestry_build("show", build)


@pytest.mark.parametrize(("options", "effect"), [((), "adapted"), (("--round", CLEAN_ROUND), "retrained")])
def test_a_rebase_is_clean_only_if_the_adapters_were_trained_on_a_clean_base(
    options: tuple[object, ...],
    effect: str,
    withdrawn_run: WithdrawnRun,
    member_data: MemberData,
    key: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def run_fake_worker(job: Rebase, folder: Path, **_: object) -> WorkerOutcome:
        write_weights(Path(job.out) / WEIGHTS_FOLDER, value=5.0)
        return WorkerOutcome(Done(evaluation=GOOD_EVALUATION), "none")

    monkeypatch.setattr("peers.tools.build.rebase.run_sandboxed", run_fake_worker)
    build = make_finished_build(withdrawn_run.before, member_data, *options)
    rebased = build.with_name("acme-2")

    rebase(build, withdrawn_run.retrained, round_number=None, out=rebased, show=lambda _: None)

    assert shown_effects(rebased) == [effect]
    (logged,) = (entry for entry in read_exports(withdrawn_run.run_id) if entry.path == str(rebased))
    assert len(logged.bases) == 2
    signed = json.loads(tapestry("lineage", "sign", rebased, "--identity", key, "--json"))
    assert [entry["effect"] for entry in signed["withdrawals"]] == [effect]
    tapestry("lineage", "verify", rebased, code=int(effect == "adapted"))
