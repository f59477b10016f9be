"""Tests *rebasing*, which re-applies the fine-tuning stages of a member's build to a newer Shared Base.

The tests cover which bases are accepted, what is refused before any work, and what the build's *manifest* records. The
run in `state_folder` has two rounds. No model is trained or scored, because a stand-in replaces the worker process.
"""

import json
from pathlib import Path

import msgspec
import pytest

from peers.data.digests import weights_digest
from peers.privacy.extraction import new_canaries, write_canaries
from peers.tools.build.folder import BuildError
from peers.tools.build.jobs import WEIGHTS_FOLDER, Done, Rebase
from peers.tools.build.manifest import Base, Result, Stage, read_manifest, write_manifest
from peers.tools.build.rebase import rebase
from peers.tools.build.recipe import StageRequest
from peers.tools.build.sandboxed import WorkerOutcome
from peers.tools.build.scores import Evaluation
from peers.tools.build.settings import Canaries, Limits, Settings
from peers.tools.build.stages import run_stage
from swarm.errors import PolicyError, UsageError
from tests.unit.peers.tools.build.command_line import create_build, expect_build_error
from tests.unit.peers.tools.build.inputs import PRIVATE_NOTES, ROUNDS, MemberData, make_text
from tests.unit.peers.tools.build.manifests import (
    GOOD_EVALUATION,
    make_data_used,
    make_language_score,
    make_stage,
    write_weights,
)

UNKNOWN_STATE = "11" * 32
"""The digest of a state that is not in the run's history, as if its round had been rolled back."""


@pytest.fixture
def build(state_folder: Path, member_data: MemberData, tmp_path: Path) -> Path:
    """A finished build on round 1, with one stage and made-up weights."""
    folder = create_build(tmp_path / "acme-1", state_folder, member_data.folder, "--round", 1)
    manifest = read_manifest(folder)
    model = write_weights(folder / "model", value=9.0)
    result = Result(folder="model", digest=weights_digest(model), stage=1)
    stage = write_adapter_stage(folder, number=1, parent=manifest.base.weights)
    write_manifest(folder, msgspec.structs.replace(manifest, stages=(stage,), result=result))
    return folder


def write_adapter_stage(build: Path, number: int, parent: str) -> Stage:
    """Write the files of a LoRA stage on the private notes, and return its entry for the manifest."""
    folder = write_weights(build / f"{number}-cpt", value=number, name="adapter_model.safetensors")
    write_canaries(folder / "canaries.json", new_canaries(1))
    return make_stage(number, parent, result=weights_digest(folder), data=(make_data_used(PRIVATE_NOTES),))


def change_recorded_base(build: Path, **fields: object) -> None:
    """Make the manifest claim that the build stands on another base."""
    manifest = read_manifest(build)
    base = msgspec.structs.replace(manifest.base, **fields)
    write_manifest(build, msgspec.structs.replace(manifest, base=base))


def expect_rebase_error(build: Path, state: Path, *, onto_round: int, error: type[Exception] = BuildError) -> str:
    out = build.with_name("moved")
    with pytest.raises(error) as caught:
        rebase(build, state, onto_round, out, show=lambda _: None)
    assert not out.exists()
    return str(caught.value)


def assert_base_is_accepted(build: Path, state: Path, *, onto_round: int) -> None:
    """Check that `rebase` gets past the base to its next check, which is made to fail so that no work begins."""
    existing_folder = build.parent
    with pytest.raises(UsageError, match="exists already"):
        rebase(build, state, onto_round, out=existing_folder, show=lambda _: None)


def rebase_onto_newest_round(build: Path, state: Path, name: str, scores: Evaluation = GOOD_EVALUATION) -> Path:
    """Rebase into a sibling folder of this name, with a stand-in worker that reports `scores`. Return that folder."""
    out = build.with_name(name)

    def run_fake_worker(job: Rebase, folder: Path, **_: object) -> WorkerOutcome:
        write_weights(Path(job.out) / WEIGHTS_FOLDER, value=5.0)
        return WorkerOutcome(Done(evaluation=scores), "none")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("peers.tools.build.rebase.run_sandboxed", run_fake_worker)
        rebase(build, state, round_number=None, out=out, show=lambda _: None)
    return out


def test_rebase_onto_the_same_or_an_older_round_is_refused(build: Path, state_folder: Path) -> None:
    assert "stands on that Shared Base already" in expect_rebase_error(build, state_folder, onto_round=1)
    assert "round 0 is older than round 1" in expect_rebase_error(build, state_folder, onto_round=0)


def test_rebase_onto_another_run_is_refused(build: Path, state_folder: Path) -> None:
    other_run_id = "00" * 32
    change_recorded_base(build, run_id=other_run_id)

    assert f"stands on one of run {other_run_id}" in expect_rebase_error(build, state_folder, onto_round=2)


def test_rebase_onto_records_that_end_before_the_builds_round_is_refused(build: Path, state_folder: Path) -> None:
    later_round = ROUNDS + 3
    change_recorded_base(build, round=later_round, state=UNKNOWN_STATE)

    error = expect_rebase_error(build, state_folder, onto_round=2)

    assert f"end at round {ROUNDS}, before round {later_round}" in error
    assert "--base" in error


def test_a_newer_round_is_accepted(build: Path, state_folder: Path) -> None:
    assert_base_is_accepted(build, state_folder, onto_round=2)


def test_build_on_a_rolled_back_round_can_be_rebased_even_onto_a_lower_round(build: Path, state_folder: Path) -> None:
    change_recorded_base(build, round=2, state=UNKNOWN_STATE)

    assert_base_is_accepted(build, state_folder, onto_round=2)
    assert_base_is_accepted(build, state_folder, onto_round=1)


def test_rebase_is_refused_if_the_policy_no_longer_allows_its_data(
    build: Path, state_folder: Path, member_data: MemberData
) -> None:
    member_data.add("more notes", "more.txt", make_text("de", seed=8))
    member_data.change(PRIVATE_NOTES, uses=["evaluation"])

    error = expect_rebase_error(build, state_folder, onto_round=2, error=PolicyError)

    assert error.startswith(f"{PRIVATE_NOTES}, which stage 1-cpt was trained on,")
    assert error.endswith("[purpose_mismatch]")
    log_entry = json.loads((build / "decisions.jsonl").read_text())
    assert log_entry["stage"] == "rebase"
    assert log_entry["data"] == [PRIVATE_NOTES]
    assert log_entry["decision"].startswith("denied/build/1/")
    # A further stage is refused too, even on data that is allowed.
    assert "which stage 1-cpt was trained on," in expect_build_error("cpt", build, "--data", "more notes")


def test_a_rebase_that_was_refused_is_not_trained_on(build: Path, state_folder: Path) -> None:
    forgot_french = Evaluation(
        languages=(make_language_score("de", after=2.5, is_own=True), make_language_score("fr", after=9.0)),
        canaries=GOOD_EVALUATION.canaries,
    )

    rebased = rebase_onto_newest_round(build, state_folder, "refused", scores=forgot_french)

    assert read_manifest(rebased).accepted_stages == ()
    assert read_manifest(rebased).rebased is not None
    request = StageRequest("cpt", (PRIVATE_NOTES,), "lora", Settings(sequence_length=64), Canaries(), Limits())
    with pytest.raises(BuildError, match=r"the quality check refused .* when it was rebased"):
        run_stage(rebased, request, lambda _: None)
    assert not list((rebased / "work").glob("*cpt*"))


def list_stages_by_earlier_base(build: Path) -> list[tuple[Base, list[int]]]:
    """Return each base that the build has left, with the numbers of the stages that were trained on it."""
    history: list[tuple[Base, list[int]]] = []
    for earlier in read_manifest(build).earlier_bases:
        history.append((earlier.rebased.base, [stage.number for stage in earlier.stages]))
    return history


def test_manifest_keeps_the_base_that_each_stage_was_trained_on(build: Path, state_folder: Path) -> None:
    original = read_manifest(build)
    assert original.result is not None

    once = rebase_onto_newest_round(build, state_folder, "once")
    assert list_stages_by_earlier_base(once) == [(original.base, [1])]
    assert read_manifest(once).earlier_bases[0].rebased.build == original.result.digest
    assert "Stage 1 was trained on the base of round 1" in (once / "model" / "README.md").read_text()

    # The run has no third round, so pretend that the rebased build is out of date again. A base on which no stage was
    # trained is not listed.
    change_recorded_base(once, round=1, state=UNKNOWN_STATE)
    twice = rebase_onto_newest_round(once, state_folder, "twice")
    assert list_stages_by_earlier_base(twice) == [(original.base, [1])]

    # With a stage added between the two rebases, both bases are listed.
    manifest = read_manifest(once)
    second_stage = write_adapter_stage(once, number=2, parent=manifest.latest_digest)
    write_manifest(once, msgspec.structs.replace(manifest, stages=(*manifest.stages, second_stage)))
    with_second_stage = rebase_onto_newest_round(once, state_folder, "later")
    assert list_stages_by_earlier_base(with_second_stage) == [(original.base, [1]), (manifest.base, [2])]
