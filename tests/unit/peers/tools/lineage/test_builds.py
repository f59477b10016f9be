"""Tests the *lineage* of a build: the signed statement that traces a member's own model back to the run's charter.

A *build* fine-tunes the Shared Base in *stages*, which its *manifest* lists, each with the digest of its *parent*
weights. *Rebasing* re-applies the stages to a newer Shared Base. An *exit bundle* is the archive that a leaving member
takes home. The fixture `state` is a peer's state folder after five rounds, and `key` is that peer's key.
"""

import json
import shutil
import stat
import tarfile
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from peers.data.digests import weights_digest
from peers.provenance.statement import STATE_DIGEST
from peers.tools.build.manifest import Base, Rebased, Result, Stage, read_manifest, write_manifest
from peers.tools.build.scores import CanaryScore, Evaluation
from peers.tools.build.settings import StageName
from peers.tools.build.sources import log_decision
from peers.tools.exit.check import BundleReport
from peers.tools.exit.write import Extras, write_bundle
from peers.tools.lineage.verify import verify
from swarm.errors import LineageError
from swarm.sovereignty.artefacts import Artefact, has_valid_id
from swarm.sovereignty.labels import Label
from swarm.sovereignty.permit import Decision
from swarm.sovereignty.policy import read_policy
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Use
from tests.command_line import tapestry
from tests.long import LONG
from tests.simulation import peer_identity
from tests.unit.peers.tools.build.manifests import (
    make_data_used,
    make_language_score,
    make_manifest,
    make_stage,
    write_weights,
)
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY, POLICY, ROUNDS, write_policy
from tests.unit.peers.tools.lineage.statements import (
    flip_bit,
    read_lineage,
    read_statement_text,
    resign_statement,
    sign_lineage,
)

WRONG_USAGE = 2
PRIVATE_NAME = "notes of the ministry"
PRIVATE_DATA = make_data_used(PRIVATE_NAME, Label.PRIVATE, licence="proprietary")
BUILD_POLICY = f"""version = 2
[[dataset]]
name = "{PRIVATE_NAME}"
files = ["notes.txt"]
label = "private"
residency = "DE"
licence = "proprietary"
language = "de"
uses = ["sovereign-build"]
"""
STATEMENT = "model/statement.dsse.json"
# These digests belong to nothing in the run or the build.
UNKNOWN_DIGEST = "11" * 32
OTHER_WEIGHTS_DIGEST = "22" * 32
OTHER_RUN_ID = "00" * 32


def write_stage(build: Path, number: int, name: StageName, parent: str) -> Stage:
    """Write made-up weights for a stage on the private data, and return its entry for the manifest."""
    folder = write_weights(build / f"{number}-{name}", value=number)
    evaluation = Evaluation(
        languages=(make_language_score("de", after=2.5, is_own=True),),
        canaries=(CanaryScore(rank=9, alternatives=1023, exposure_bits=6.8),),
    )
    return make_stage(
        number,
        parent,
        name=name,
        data=(PRIVATE_DATA,),
        result=weights_digest(folder),
        folder=folder.name,
        evaluation=evaluation,
    )


@pytest.fixture
def build(state: Path, key: Path, tmp_path: Path) -> Path:
    """An unsigned build of two stages on the Shared Base of the last round."""
    shared_base = read_lineage(sign_lineage(state, key)).base
    folder = tmp_path / "acme-1"
    (folder / "base").mkdir(parents=True)
    shutil.copy(state / "shared-base" / "base.safetensors", folder / "base")
    base = Base(
        run_id=shared_base.run_id,
        round=shared_base.round,
        record=shared_base.record,
        state=shared_base.state,
        checkpoint=str(state),
        weights=weights_digest(folder / "base"),
    )

    first_stage = write_stage(folder, 1, "cpt", parent=base.weights)
    second_stage = write_stage(folder, 2, "sft", parent=first_stage.result)
    model = write_weights(folder / "model", value=9.0)
    manifest = make_manifest(
        first_stage,
        second_stage,
        base=base,
        policy=str(write_policy(tmp_path / "policy.toml", BUILD_POLICY)),
        result=Result(folder="model", digest=weights_digest(model), stage=2),
    )
    write_manifest(folder, manifest)
    return folder


def change_manifest(build: Path, **fields: object) -> None:
    write_manifest(build, replace(read_manifest(build), **fields))


def change_first_stages_parent(build: Path, parent: str) -> None:
    first_stage, second_stage = read_manifest(build).stages
    change_manifest(build, stages=(replace(first_stage, parent=parent), second_stage))


def record_rebase(build: Path, earlier_base: Base, stages: int) -> None:
    """Note in the manifest that its first `stages` stages were trained on `earlier_base`."""
    change_manifest(build, rebased=Rebased(base=earlier_base, build="33" * 32, scores=(), stages=stages))


def sign(build: Path, key: Path, *options: str) -> None:
    tapestry("lineage", "sign", build, "--identity", key, *options)


def expect_signing_error(build: Path, key: Path, exit_code: int = 1) -> str:
    return tapestry("lineage", "sign", build, "--identity", key, code=exit_code)


def write_bundle_with_build(bundle: Path, state: Path, build: Path, policies: tuple[Path, ...] = ()) -> BundleReport:
    return write_bundle(state, bundle, OWN_IDENTITY, Extras(builds=(build,), policies=policies), at=0.0)


@pytest.fixture
def state_of_round_1(state: Path, key: Path) -> Path:
    """The peer's folder as it was after round 1, with that round's Shared Base exported and signed."""
    folder = Path(shutil.copytree(state, state.with_name("earlier"), ignore=shutil.ignore_patterns("shared-base")))
    for path in [*(folder / "records").iterdir(), *(folder / "results").iterdir()]:
        round_number = int(path.name.partition("-")[0])
        if round_number > 1:
            path.unlink()
    sign_lineage(folder, key)
    return folder


@pytest.fixture
def base_of_round_1(build: Path, state_of_round_1: Path) -> Base:
    """A manifest's entry for the Shared Base of round 1."""
    signed = verify(state_of_round_1, None, None).statement.predicate.base
    return replace(
        read_manifest(build).base, round=1, state=signed.state, record=signed.record, weights=OTHER_WEIGHTS_DIGEST
    )


@LONG
def test_a_build_descends_from_the_base_in_the_chain(build: Path, state: Path, key: Path, tmp_path: Path) -> None:
    sign(build, key)

    verdict = json.loads(tapestry("lineage", "verify", build, "--state", state, "--json"))
    assert verdict["kind"] == "build"
    assert verdict["coverage"]["records"] == ROUNDS
    assert verdict["coverage"]["means"] == ROUNDS

    text = tapestry("lineage", "show", build)
    assert "cpt, lora" in text
    assert "sft, lora" in text
    assert f"Shared Base of round {ROUNDS}" in text

    for format_name in ("spdx", "cyclonedx", "eu-summary"):
        tapestry("lineage", "export", build, "--format", format_name, "--out", tmp_path / format_name)
        assert PRIVATE_NAME not in (tmp_path / format_name).read_text()


def test_private_names_stay_in_the_builds_own_file(build: Path, key: Path) -> None:
    sign(build, key, "--tier", "consortium")  # Other members may see more than the public, such as licences.

    statement = read_statement_text(build / STATEMENT)
    assert PRIVATE_NAME not in statement
    assert "proprietary" in statement

    # The statement has only an id for the data set, and a private file links that to its name.
    private_file = build / "artefacts.json"
    (artefact,) = msgspec.json.decode(private_file.read_bytes(), type=tuple[Artefact, ...])
    assert has_valid_id(artefact)
    assert artefact.source == PRIVATE_NAME
    assert artefact.artifact_id in statement
    assert not private_file.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO)

    # A later statement uses the same id.
    sign(build, key)
    assert artefact.artifact_id in read_statement_text(build / STATEMENT)


def test_only_a_signed_build_is_included_in_the_exit_bundle(
    build: Path, state: Path, key: Path, tmp_path: Path
) -> None:
    bundle = tmp_path / "bundle.tar"
    with pytest.raises(LineageError, match="has no statement yet"):
        write_bundle_with_build(bundle, state, build)
    sign(build, key)
    (build / "work").mkdir()
    (build / "work" / "optimizer.pt").write_bytes(b"private")

    report = write_bundle_with_build(bundle, state, build)

    assert report.models == ("state/shared-base", "builds/acme-1/model")
    assert b"optimizer.pt" not in bundle.read_bytes()


def test_policies_and_decisions_of_a_build_are_included_in_the_bundle(
    build: Path, state: Path, key: Path, tmp_path: Path
) -> None:
    # The build logs decisions under two versions of one policy file, and keeps a copy of each.
    for licence in ("MIT", "BSD"):
        policy = read_policy(write_policy(tmp_path / "own.toml", POLICY.replace("CC0-1.0", licence)))
        log_decision(
            build, policy, "cpt", (PRIVATE_NAME,), Decision("permit", "build", ROUNDS, Reason.ALLOWED, policy.digest)
        )
    first_copy, second_copy = sorted((build / "policies").iterdir())
    change_manifest(build, policy_digest=first_copy.stem)
    sign(build, key)

    # The bundle has those two, the policy under which the build was signed, and that of the peer's training.
    report = write_bundle_with_build(tmp_path / "whole.tar", state, build)
    assert (report.policies, report.policies_missing) == (4, 0)
    with tarfile.open(tmp_path / "whole.tar") as tar:
        assert f"builds/acme-1/policies/{first_copy.name}" in tar.getnames()
        assert f"builds/acme-1/policies/{second_copy.name}" in tar.getnames()

    # A missing copy is counted, and can be supplied.
    moved_copy = first_copy.rename(tmp_path / "moved.toml")
    report = write_bundle_with_build(tmp_path / "without.tar", state, build)
    assert (report.policies, report.policies_missing) == (3, 1)
    report = write_bundle_with_build(tmp_path / "supplied.tar", state, build, policies=(moved_copy,))
    assert (report.policies, report.policies_missing) == (4, 0)

    # A copy with other content is refused, and so is a damaged log.
    first_copy.write_text(second_copy.read_text())
    with pytest.raises(LineageError, match=r"builds/acme-1/policies/.* is not the policy that its name says"):
        write_bundle_with_build(tmp_path / "changed.tar", state, build)
    first_copy.unlink()
    (build / "decisions.jsonl").write_text("{}\n")
    with pytest.raises(LineageError, match="line 1 is no decision"):
        write_bundle_with_build(tmp_path / "damaged.tar", state, build)


def test_unfinished_or_inconsistent_build_is_not_signed(build: Path, key: Path) -> None:
    valid = read_manifest(build)
    first_stage, second_stage = valid.stages
    data_for_evaluation = replace(PRIVATE_DATA, uses=(Use.EVALUATION,))
    manifests_by_error = {
        "has no result yet": replace(valid, result=None),
        "a missing parent: stage sft": replace(
            valid, stages=(first_stage, replace(second_stage, parent=UNKNOWN_DIGEST))
        ),
        "may not be used for": replace(valid, stages=(replace(first_stage, data=(data_for_evaluation,)),)),
        "are not those on record": replace(valid, stages=(first_stage, replace(second_stage, result=UNKNOWN_DIGEST))),
        "is not the state of round": replace(valid, base=replace(valid.base, state=UNKNOWN_DIGEST)),
        "is the charter of run": replace(valid, base=replace(valid.base, run_id=OTHER_RUN_ID)),
        "is missing": replace(valid, base=replace(valid.base, round=ROUNDS + 1)),
    }

    for error, manifest in manifests_by_error.items():
        write_manifest(build, manifest)
        assert error in expect_signing_error(build, key)


def test_a_missing_state_folder_a_pickle_and_a_missing_build_are_named(build: Path, key: Path, tmp_path: Path) -> None:
    change_manifest(build, base=replace(read_manifest(build).base, checkpoint=str(tmp_path)))
    assert "give `lineage sign --state`" in expect_signing_error(build, key, exit_code=WRONG_USAGE)

    (build / "model" / "adapter.bin").write_bytes(b"")
    assert "can run code" in expect_signing_error(build, key)

    assert "does not exist" in expect_signing_error(tmp_path / "none", key, exit_code=WRONG_USAGE)


def test_a_base_that_is_not_the_shared_base_is_not_signed(build: Path, key: Path) -> None:
    flip_bit(build / "base" / "base.safetensors", offset=-1)
    assert "are not those on record" in expect_signing_error(build, key)

    # Making the manifest agree with the changed weights does not help, because the run's records still differ.
    changed_digest = weights_digest(build / "base")
    change_manifest(build, base=replace(read_manifest(build).base, weights=changed_digest))
    change_first_stages_parent(build, changed_digest)
    assert "is not the state of round" in expect_signing_error(build, key)


def test_no_run_begins_with_a_build_but_one_may_with_a_shared_base(
    build: Path, state: Path, key: Path, tmp_path: Path
) -> None:
    sign(build, key)
    own_id = OWN_IDENTITY.peer_id
    participants = ("--member", f"acme={own_id}", "--founder", own_id, "--genesis", peer_identity(1).peer_id)
    new_charter = ("charter", "new", tmp_path / "charter.toml", "--name", "next", "--region", "eu=DE", *participants)

    error = tapestry(*new_charter, "--adopt", build / "model" / "model.safetensors", code=1)

    assert "a private parent inside a shared model" in error
    tapestry(*new_charter, "--adopt", state / "shared-base" / "base.safetensors")


def test_a_rebased_build_names_where_it_was_trained(build: Path, base_of_round_1: Base, state: Path, key: Path) -> None:
    # Stages that began from another base can only be signed once the manifest records the rebase.
    change_first_stages_parent(build, base_of_round_1.weights)
    assert "a missing parent: stage cpt" in expect_signing_error(build, key)
    record_rebase(build, base_of_round_1, stages=2)
    sign(build, key)

    text = tapestry("lineage", "show", build)
    assert "the build on round 1 that was rebased" in text
    assert "Shared Base of round 1, on which stages 1 to 2 were trained" in text
    assert "only claimed" not in tapestry("lineage", "verify", build, "--state", state)

    # False claims about the earlier base are found, even with a valid signature.
    lineage = read_lineage(build / STATEMENT)
    current_base, earlier_base, *other_parents = lineage.parents
    false_bases_by_error = {
        "a missing parent": replace(earlier_base, digest={STATE_DIGEST: UNKNOWN_DIGEST}),
        "is said to be withdrawn": replace(earlier_base, relation="withdrawn"),
    }
    for error, false_base in false_bases_by_error.items():
        resign_statement(build / STATEMENT, replace(lineage, parents=(current_base, false_base, *other_parents)))
        assert error in tapestry("lineage", "verify", build / STATEMENT, "--state", state, code=1)
        assert error in tapestry("lineage", "verify", build, "--state", state, code=1)


def test_rolled_back_base_is_reported_as_only_claimed(build: Path, state: Path, key: Path, tmp_path: Path) -> None:
    """A round leaves the run's history if the founders restart before it, or if it was on the losing side of a fork."""
    rolled_back = replace(read_manifest(build).base, round=ROUNDS, state=UNKNOWN_DIGEST, weights=OTHER_WEIGHTS_DIGEST)
    record_rebase(build, rolled_back, stages=1)

    sign(build, key)

    description = f"Shared Base of round {ROUNDS}, on which stage 1 was trained, whose round was taken back since"
    assert f"withdrawn: {description}" in tapestry("lineage", "show", build)
    assert f"only claimed by the signer: {description}" in tapestry("lineage", "verify", build, "--state", state)
    report = write_bundle_with_build(tmp_path / "bundle.tar", state, build)
    assert report.models == ("state/shared-base", "builds/acme-1/model")


def test_build_rebased_from_another_run_is_not_signed(build: Path, key: Path) -> None:
    record_rebase(build, replace(read_manifest(build).base, run_id=OTHER_RUN_ID), stages=1)

    assert "which is no parent in run" in expect_signing_error(build, key)


def test_build_rebased_from_a_round_beyond_the_records_is_not_signed(build: Path, key: Path) -> None:
    record_rebase(build, replace(read_manifest(build).base, round=ROUNDS + 2, state=UNKNOWN_DIGEST), stages=1)

    error = expect_signing_error(build, key)

    assert f"end at round {ROUNDS}, before round {ROUNDS + 2}" in error
    assert "give `lineage sign --state`" in error


def test_build_rebased_onto_an_older_round_is_not_signed(
    build: Path, base_of_round_1: Base, state_of_round_1: Path, key: Path
) -> None:
    base_of_last_round = read_manifest(build).base
    shutil.copy(state_of_round_1 / "shared-base" / "base.safetensors", build / "base")
    digest = weights_digest(build / "base")
    change_manifest(build, base=replace(base_of_round_1, weights=digest))
    change_first_stages_parent(build, digest)

    record_rebase(build, base_of_last_round, stages=1)

    assert f"was rebased to round 1, and round {ROUNDS}" in expect_signing_error(build, key)


def test_build_is_not_signed_if_the_policy_no_longer_allows_its_data(build: Path, key: Path, tmp_path: Path) -> None:
    sign(build, key)
    policy = tmp_path / "policy.toml"

    policy.write_text(BUILD_POLICY.replace("sovereign-build", "evaluation"))
    error = expect_signing_error(build, key)
    assert f"{PRIVATE_NAME}, which stage 1-cpt was trained on, may be used for evaluation" in error
    assert error.endswith("[purpose_mismatch]\n")

    policy.unlink()
    assert "does not exist: put it back" in expect_signing_error(build, key, exit_code=WRONG_USAGE)


def test_verify_checks_the_base_weights_stored_with_a_build(build: Path, state: Path, key: Path) -> None:
    sign(build, key)
    for target in (build, build / STATEMENT):
        assert "it began from the base, bit for bit" in tapestry("lineage", "verify", target, "--state", state)

    flip_bit(build / "base" / "base.safetensors", offset=-1)
    assert "are not those on record" in tapestry("lineage", "verify", build, "--state", state, code=1)

    shutil.rmtree(build / "base")
    assert "weights not compared with the base" in tapestry("lineage", "verify", build, "--state", state)
