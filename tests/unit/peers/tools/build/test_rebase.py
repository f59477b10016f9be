"""Rebasing builds: which Shared Bases are accepted, what is refused before any work, and what the manifest records."""

import json
from pathlib import Path

import msgspec
import pytest

from peers.data.digests import weights_digest
from peers.privacy.extraction import new_canaries, write_canaries
from peers.tools.build.folder import BuildError
from peers.tools.build.jobs import WEIGHTS_FOLDER, Done, Rebase
from peers.tools.build.manifest import Result, Stage, read_manifest, write_manifest
from peers.tools.build.rebase import rebase
from peers.tools.build.recipe import StageRequest
from peers.tools.build.sandboxed import WorkerOutcome
from peers.tools.build.scores import Evaluation
from peers.tools.build.settings import Canaries, Limits, Settings
from peers.tools.build.stages import run_stage
from swarm.errors import PolicyError, UsageError
from tests.unit.peers.tools.build.command_line import tapestry_build
from tests.unit.peers.tools.build.inputs import PRIVATE_NOTES, ROUNDS, MemberData, make_text
from tests.unit.peers.tools.build.manifests import (
    GOOD_EVALUATION,
    make_data_used,
    make_language_score,
    make_stage,
    write_weights,
)


@pytest.fixture
def build(state: Path, member: MemberData, tmp_path: Path) -> Path:
    """A finished build of one adapter on round 1, which nobody has trained."""
    build = tmp_path / "acme-1"
    tapestry_build("new", build, "--base", state, "--round", 1, "--data", member.folder, "--jurisdiction", "DE")
    record = read_manifest(build)
    result = Result(folder="model", digest=weights_digest(write_weights(build / "model", 9.0)), stage=1)
    made = adapter(build, 1, record.base.weights)
    write_manifest(build, msgspec.structs.replace(record, stages=(made,), result=result))
    return build


def adapter(build: Path, n: int, parent: str) -> Stage:
    folder = write_weights(build / f"{n}-cpt", n, "adapter_model.safetensors")
    write_canaries(folder / "canaries.json", new_canaries(1))
    return make_stage(n, parent, result=weights_digest(folder), data=(make_data_used(PRIVATE_NOTES),))


def change(build: Path, **fields: object) -> None:
    record = read_manifest(build)
    write_manifest(build, msgspec.structs.replace(record, base=msgspec.structs.replace(record.base, **fields)))


def refused(build: Path, source: Path, round_number: int | None, error: type[Exception] = BuildError) -> str:
    out = build.with_name("moved")
    with pytest.raises(error) as caught:
        rebase(build, source, round_number, out, lambda _: None)
    assert not out.exists()
    return str(caught.value)


def is_taken(build: Path, source: Path, round_number: int | None, tmp_path: Path) -> bool:
    """Whether `rebase` accepts the source, which shows in its next error: that the output folder exists."""
    with pytest.raises(UsageError, match="exists already"):
        rebase(build, source, round_number, tmp_path, lambda _: None)
    return True


def test_rebase_onto_an_invalid_base_is_refused_before_any_work(build: Path, state: Path) -> None:
    base = read_manifest(build).base
    assert "stands on that Shared Base already" in refused(build, state, 1)
    assert "round 0 is older than round 1" in refused(build, state, 0)
    change(build, run_id="00" * 32)
    assert f"stands on one of run {'00' * 32}" in refused(build, state, 2)
    change(build, run_id=base.run_id, round=ROUNDS + 3, state="11" * 32)
    said = refused(build, state, 2)
    assert f"end at round {ROUNDS}, before round {ROUNDS + 3}" in said
    assert "--base" in said


def test_build_on_a_rolled_back_round_can_be_rebased(build: Path, state: Path, tmp_path: Path) -> None:
    """After the founders' restart the base may even be of a lower round."""
    assert is_taken(build, state, 2, tmp_path)
    change(build, round=2, state="11" * 32)
    assert is_taken(build, state, 2, tmp_path)
    assert is_taken(build, state, 1, tmp_path)


def test_rebase_is_refused_if_the_policy_no_longer_allows_its_data(
    build: Path, state: Path, member: MemberData
) -> None:
    member.add("more notes", "more.txt", make_text("de", 8))
    member.change(PRIVATE_NOTES, uses=["evaluation"])
    said = refused(build, state, 2, PolicyError)
    assert said.startswith(f"{PRIVATE_NOTES}, which stage 1-cpt was trained on,")
    assert said.endswith("[purpose_mismatch]")
    noted = json.loads((build / "decisions.jsonl").read_text())
    assert (noted["stage"], noted["data"]) == ("rebase", [PRIVATE_NOTES])
    assert noted["decision"].startswith("denied/build/1/")
    assert "which stage 1-cpt was trained on," in tapestry_build("cpt", build, "--data", "more notes", code=1)


def moved(
    build: Path, state: Path, monkeypatch: pytest.MonkeyPatch, name: str, found: Evaluation = GOOD_EVALUATION
) -> Path:
    """The build rebased to the last round, without a model that could be scored."""
    out = build.with_name(name)

    def ended(job: Rebase, folder: Path, **_: object) -> WorkerOutcome:
        write_weights(Path(job.out) / WEIGHTS_FOLDER, 5.0)
        return WorkerOutcome(Done(evaluation=found), "none")

    monkeypatch.setattr("peers.tools.build.rebase.run_sandboxed", ended)
    rebase(build, state, None, out, lambda _: None)
    return out


def test_a_rebase_that_was_refused_is_not_trained_on(build: Path, state: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    bad = Evaluation(
        languages=(make_language_score("de", 2.5, is_own=True), make_language_score("fr", 9.0)),
        canaries=GOOD_EVALUATION.canaries,
    )
    out = moved(build, state, monkeypatch, "refused", bad)
    assert read_manifest(out).accepted_stages == ()
    assert read_manifest(out).rebased is not None
    asked = StageRequest("cpt", (PRIVATE_NOTES,), "lora", Settings(sequence_length=64), Canaries(), Limits())
    with pytest.raises(BuildError, match=r"the quality check refused .* when it was rebased"):
        run_stage(out, asked, lambda _: None)
    assert not list((out / "work").glob("*cpt*"))


def test_manifest_keeps_the_base_that_each_stage_was_trained_on(
    build: Path, state: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = read_manifest(build)
    once = moved(build, state, monkeypatch, "once")
    ((place, stages),) = read_manifest(once).earlier_bases
    assert (place.base, [each.number for each in stages]) == (first.base, [1])
    assert first.result is not None
    assert place.build == first.result.digest
    assert "Stage 1 was trained on the base of round 1" in (once / "model" / "README.md").read_text()

    # Back on round 1, as if that were newer: with no stage added, its stages were still trained where they were.
    change(once, round=1, state="11" * 32)
    ((place, stages),) = read_manifest(moved(once, state, monkeypatch, "twice")).earlier_bases
    assert place.base == first.base
    assert len(stages) == 1

    record = read_manifest(once)
    added = adapter(once, 2, record.latest_digest)
    write_manifest(once, msgspec.structs.replace(record, stages=(*record.stages, added)))
    found = read_manifest(moved(once, state, monkeypatch, "later")).earlier_bases
    assert [(place.base, [each.number for each in stages]) for place, stages in found] == [
        (first.base, [1]),
        (record.base, [2]),
    ]
