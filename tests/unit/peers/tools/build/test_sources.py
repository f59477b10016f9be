"""Tests how a member's data policy limits the data that a build trains on and is scored on.

A *build* fine-tunes the Shared Base in *stages*, which its *manifest* lists. `decide` permits or denies the data sets
of the next stage, with a reason code. `member_data` has private German notes for builds, and held-out German and
French that may only be used for evaluation. Builds run in Germany unless a test says otherwise.
"""

import json
from pathlib import Path

import pytest

from peers.data.fingerprint import data_used
from peers.tools.build.manifest import BuildManifest
from peers.tools.build.scoring_plan import held_out_files, own_languages
from peers.tools.build.sources import (
    LabelledFolder,
    decide,
    denial_error,
    read_labelled_folder,
    require_allowed,
    training_files,
)
from swarm.errors import DataError, PolicyError, UnlabelledDataError
from swarm.sovereignty.reasons import Reason
from tests.unit.peers.tools.build.inputs import HELD_OUT_FRENCH, PRIVATE_NOTES, MemberData, make_text
from tests.unit.peers.tools.build.manifests import make_data_used, make_manifest, make_stage

NEW_BUILD = make_manifest()


def read_data(member_data: MemberData) -> LabelledFolder:
    """Read the member's folder under its current policy."""
    return read_labelled_folder(member_data.folder, member_data.folder / "policy.toml")


def make_build_trained_on(dataset: str) -> BuildManifest:
    return make_manifest(make_stage(data=(make_data_used(dataset),)))


@pytest.fixture
def build_on_archive(member_data: MemberData, tmp_path: Path) -> BuildManifest:
    """A build whose first stage was trained on a further data set, "archive", which is bound to Germany."""
    member_data.add("archive", "archive.txt", make_text("de", seed=7), label="sovereign")
    files = training_files(read_data(member_data), "cpt", ["archive"])
    return make_manifest(make_stage(data=data_used(member_data.folder, files, tmp_path)))


def test_private_data_may_be_built_on_at_home(member_data: MemberData) -> None:
    data = read_data(member_data)

    decision = decide(data, [PRIVATE_NOTES], NEW_BUILD)

    assert decision.verdict == "permit"
    assert decision.code == Reason.ALLOWED
    assert decision.policy == data.policy.digest
    assert data.policy.digest in decision.line
    assert [file.path.name for file in training_files(data, "cpt", [PRIVATE_NOTES])] == ["notes.txt"]


@pytest.mark.parametrize(
    ("dataset", "jurisdiction", "code", "phrases"),
    [
        pytest.param("no such data", "DE", Reason.UNLABELLED, ["is no data set of", PRIVATE_NOTES], id="unknown name"),
        pytest.param(HELD_OUT_FRENCH, "DE", Reason.PURPOSE_MISMATCH, [], id="only for evaluation"),
        pytest.param(PRIVATE_NOTES, "JP", Reason.OUTSIDE_RESIDENCY, [], id="private data abroad"),
        pytest.param(PRIVATE_NOTES, "", Reason.OUTSIDE_RESIDENCY, ["unknown"], id="private data in an unknown country"),
    ],
)
def test_each_rule_refuses_with_its_code(
    dataset: str, jurisdiction: str, code: Reason, phrases: list[str], member_data: MemberData
) -> None:
    decision = decide(read_data(member_data), [dataset], make_manifest(jurisdiction=jurisdiction))

    assert decision.verdict == "denied"
    assert decision.code == code
    for phrase in phrases:
        assert phrase in decision.reason


def test_data_that_demands_an_enclave_is_refused(member_data: MemberData) -> None:
    member_data.change(PRIVATE_NOTES, privacy="enclave")

    decision = decide(read_data(member_data), [PRIVATE_NOTES], NEW_BUILD)

    assert decision.verdict == "denied"
    assert decision.code == Reason.PRIVACY_MISSING


@pytest.mark.parametrize("next_datasets", [[PRIVATE_NOTES], []], ids=["for a further stage", "without new data"])
@pytest.mark.parametrize(
    ("policy_change", "code", "cause"),
    [
        ({"uses": ["evaluation"]}, Reason.PURPOSE_MISMATCH, "may be used for evaluation, not for sovereign-build"),
        ({"privacy": "enclave"}, Reason.PRIVACY_MISSING, "in an attested enclave only"),
        ({"residency": "FR"}, Reason.OUTSIDE_RESIDENCY, "data of FR; the jurisdiction of this machine is DE"),
    ],
)
def test_data_of_earlier_stages_is_checked_against_the_current_policy(
    next_datasets: list[str],
    policy_change: dict[str, object],
    code: Reason,
    cause: str,
    member_data: MemberData,
    build_on_archive: BuildManifest,
) -> None:
    assert decide(read_data(member_data), next_datasets, build_on_archive).verdict == "permit"
    member_data.change("archive", **policy_change)

    decision = decide(read_data(member_data), next_datasets, build_on_archive)

    assert decision.code == code
    assert cause in decision.reason
    assert decision.reason.startswith("archive, which stage 1-cpt was trained on,")


def test_data_of_an_earlier_stage_must_stay_in_the_policy(
    member_data: MemberData, build_on_archive: BuildManifest
) -> None:
    del member_data.policy["archive"]
    member_data.write_policy()
    (member_data.folder / "archive.txt").unlink()

    decision = decide(read_data(member_data), [], build_on_archive)

    assert decision.code == Reason.UNLABELLED
    assert "any more" in decision.reason


def test_deleted_files_of_an_earlier_stage_allow_further_stages_on_other_data(
    member_data: MemberData, tmp_path: Path
) -> None:
    archive = member_data.add("archive", "archive.txt", make_text("de", seed=7))
    files = training_files(read_data(member_data), "cpt", ["archive"])
    build = make_manifest(make_stage(data=data_used(member_data.folder, files, tmp_path)))
    archive.unlink()

    on_other_data = decide(read_data(member_data), [PRIVATE_NOTES], build)
    on_deleted_data = decide(read_data(member_data), ["archive"], build)

    assert on_other_data.verdict == "permit"
    assert on_deleted_data.verdict == "denied"
    assert on_deleted_data.code == Reason.UNLABELLED


def test_denial_is_logged_before_the_command_fails(member_data: MemberData, tmp_path: Path) -> None:
    data = read_data(member_data)

    with pytest.raises(PolicyError, match=r"which stage 1-cpt was trained on, .* \[purpose_mismatch\]"):
        require_allowed(tmp_path, data, (), make_build_trained_on(HELD_OUT_FRENCH), "sign")
    assert require_allowed(tmp_path, data, [PRIVATE_NOTES], NEW_BUILD, "cpt").verdict == "permit"

    denial, permit = [json.loads(line) for line in (tmp_path / "decisions.jsonl").read_text().splitlines()]
    assert denial["stage"] == "sign"
    assert denial["data"] == [HELD_OUT_FRENCH]
    assert denial["decision"].startswith("denied/")
    assert permit["stage"] == "cpt"
    assert permit["data"] == [PRIVATE_NOTES]
    assert permit["decision"].startswith("permit/")


def test_a_refusal_ends_in_its_code(member_data: MemberData) -> None:
    error = denial_error(decide(read_data(member_data), [HELD_OUT_FRENCH], NEW_BUILD))

    assert type(error) is PolicyError
    assert str(error).endswith("[purpose_mismatch]")


def test_an_unknown_data_set_is_refused_as_unlabelled(member_data: MemberData) -> None:
    error = denial_error(decide(read_data(member_data), ["no such data"], NEW_BUILD))

    assert type(error) is UnlabelledDataError
    assert "data without a label is refused" in str(error)


def test_a_file_that_the_policy_does_not_list_is_refused(member_data: MemberData) -> None:
    (member_data.folder / "more.txt").write_text("no label at all")

    with pytest.raises(UnlabelledDataError, match=r"more\.txt has no label"):
        read_data(member_data)


def test_a_data_set_without_a_label_is_refused(member_data: MemberData) -> None:
    member_data.change(PRIVATE_NOTES, label=None)

    with pytest.raises(UnlabelledDataError, match="data without a label is refused"):
        read_data(member_data)


def list_scored_languages(member_data: MemberData, training_on: str, build: BuildManifest = NEW_BUILD) -> list[str]:
    return list(held_out_files(read_data(member_data), [training_on], build))


def test_held_out_text_excludes_the_training_data_of_this_and_earlier_stages(member_data: MemberData) -> None:
    assert list_scored_languages(member_data, training_on=PRIVATE_NOTES) == ["de", "fr"]

    member_data.change(HELD_OUT_FRENCH, uses=["evaluation", "sovereign-build"])

    assert list_scored_languages(member_data, training_on=HELD_OUT_FRENCH) == ["de"]
    after_french_stage = make_build_trained_on(HELD_OUT_FRENCH)
    assert list_scored_languages(member_data, training_on=PRIVATE_NOTES, build=after_french_stage) == ["de"]


def test_held_out_text_excludes_data_that_is_bound_to_another_country(member_data: MemberData) -> None:
    member_data.change(HELD_OUT_FRENCH, uses=["evaluation", "sovereign-build"], label="sovereign", residency="FR")
    assert list_scored_languages(member_data, training_on=PRIVATE_NOTES) == ["de"]

    member_data.add("more French", "held/more.txt", make_text("fr", seed=9), uses=["evaluation"], language="fr")
    (french_file,) = held_out_files(read_data(member_data), [PRIVATE_NOTES], NEW_BUILD)["fr"]
    assert french_file.name.endswith("more.txt")
    assert french_file.field == "text"


def test_own_languages_include_those_of_earlier_stages(member_data: MemberData) -> None:
    assert own_languages(read_data(member_data), [PRIVATE_NOTES], NEW_BUILD) == {"de"}

    member_data.add("recordings", "ja.txt", make_text("fr", seed=4), language="ja")
    after_german_stage = make_build_trained_on("deleted German text")
    assert own_languages(read_data(member_data), ["recordings"], after_german_stage) == {"de", "ja"}


def test_instruction_tuning_takes_rows_and_no_plain_text(member_data: MemberData) -> None:
    member_data.add_rows("answers", "answers.jsonl", [{"prompt": "?", "completion": "!"}])
    data = read_data(member_data)

    assert len(training_files(data, "sft", ["answers"])) == 1
    with pytest.raises(DataError, match="the stage sft takes rows"):
        training_files(data, "sft", [PRIVATE_NOTES])
