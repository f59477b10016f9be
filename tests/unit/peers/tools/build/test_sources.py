"""A member's policy limits the data that a build trains on and is scored on: every rule with its refusal code."""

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

FRESH = make_manifest()


def ground(member: MemberData) -> LabelledFolder:
    return read_labelled_folder(member.folder, member.folder / "policy.toml")


def refused(member: MemberData, name: str, build: BuildManifest = FRESH) -> tuple[str, str]:
    decision = decide(ground(member), [name], build)
    assert decision.verdict == "denied"
    return decision.code, decision.reason


def test_private_data_may_be_built_on_at_home(member: MemberData) -> None:
    found = ground(member)
    decision = decide(found, [PRIVATE_NOTES], FRESH)
    assert (decision.verdict, decision.code) == ("permit", Reason.ALLOWED)
    assert decision.policy == found.policy.digest
    assert found.policy.digest in decision.line
    assert [file.path.name for file in training_files(found, "cpt", [PRIVATE_NOTES])] == ["notes.txt"]


def test_each_rule_refuses_with_its_code(member: MemberData) -> None:
    code, reason = refused(member, "no such data")
    assert code == Reason.UNLABELLED
    assert "is no data set of" in reason
    assert PRIVATE_NOTES in reason
    assert refused(member, HELD_OUT_FRENCH)[0] == Reason.PURPOSE_MISMATCH
    assert refused(member, PRIVATE_NOTES, make_manifest(jurisdiction="JP"))[0] == Reason.OUTSIDE_RESIDENCY
    code, reason = refused(member, PRIVATE_NOTES, make_manifest(jurisdiction=""))
    assert code == Reason.OUTSIDE_RESIDENCY
    assert "unknown" in reason
    member.change(PRIVATE_NOTES, privacy="enclave")
    assert refused(member, PRIVATE_NOTES)[0] == Reason.PRIVACY_MISSING


def test_data_of_earlier_stages_is_checked_against_the_current_policy(member: MemberData, tmp_path: Path) -> None:
    """The manifest keeps the policy that was in force when the stage passed."""
    member.add("archive", "archive.txt", make_text("de", 7), label="sovereign")
    build = make_manifest(
        make_stage(data=data_used(member.folder, training_files(ground(member), "cpt", ["archive"]), tmp_path))
    )
    assert (
        decide(ground(member), [PRIVATE_NOTES], build).verdict == decide(ground(member), [], build).verdict == "permit"
    )
    for change, expected, cause in (
        ({"uses": ["evaluation"]}, Reason.PURPOSE_MISMATCH, "may be used for evaluation, not for sovereign-build"),
        ({"privacy": "enclave"}, Reason.PRIVACY_MISSING, "in an attested enclave only"),
        ({"residency": "FR"}, Reason.OUTSIDE_RESIDENCY, "data of FR; the jurisdiction of this machine is DE"),
    ):
        before = dict(member.policy["archive"])
        member.change("archive", **change)
        for names in ([PRIVATE_NOTES], []):
            decision = decide(ground(member), names, build)
            assert decision.code == expected, decision
            assert cause in decision.reason, decision
            assert decision.reason.startswith("archive, which stage 1-cpt was trained on,")
        member.change("archive", **before, privacy=None)
    del member.policy["archive"]
    member.write_policy()
    (member.folder / "archive.txt").unlink()
    decision = decide(ground(member), [], build)
    assert decision.code == Reason.UNLABELLED
    assert "any more" in decision.reason


def test_data_that_is_gone_from_the_disk_keeps_its_label(member: MemberData, tmp_path: Path) -> None:
    path = member.add("archive", "archive.txt", make_text("de", 7))
    build = make_manifest(
        make_stage(data=data_used(member.folder, training_files(ground(member), "cpt", ["archive"]), tmp_path))
    )
    path.unlink()
    assert decide(ground(member), [PRIVATE_NOTES], build).verdict == "permit"
    assert refused(member, "archive", build)[0] == Reason.UNLABELLED


def test_denial_is_logged_before_the_command_fails(member: MemberData, tmp_path: Path) -> None:
    build = make_manifest(make_stage(data=(make_data_used(HELD_OUT_FRENCH),)))
    with pytest.raises(PolicyError, match=r"which stage 1-cpt was trained on, .* \[purpose_mismatch\]"):
        require_allowed(tmp_path, ground(member), (), build, "sign")
    assert require_allowed(tmp_path, ground(member), [PRIVATE_NOTES], FRESH, "cpt").verdict == "permit"
    noted = [json.loads(line) for line in (tmp_path / "decisions.jsonl").read_text().splitlines()]
    assert [(entry["stage"], entry["data"]) for entry in noted] == [
        ("sign", [HELD_OUT_FRENCH]),
        ("cpt", [PRIVATE_NOTES]),
    ]
    assert [entry["decision"].split("/")[0] for entry in noted] == ["denied", "permit"]


def test_a_refusal_ends_in_its_code(member: MemberData) -> None:
    error = denial_error(decide(ground(member), [HELD_OUT_FRENCH], FRESH))
    assert type(error) is PolicyError
    assert str(error).endswith("[purpose_mismatch]")
    error = denial_error(decide(ground(member), ["no such data"], FRESH))
    assert type(error) is UnlabelledDataError
    assert "data without a label is refused" in str(error)


def test_unlabelled_data_is_refused(member: MemberData) -> None:
    (member.folder / "more.txt").write_text("no label at all")
    with pytest.raises(UnlabelledDataError, match=r"more\.txt has no label"):
        ground(member)
    (member.folder / "more.txt").unlink()
    member.change(PRIVATE_NOTES, label=None)
    with pytest.raises(UnlabelledDataError, match="data without a label is refused"):
        ground(member)


def test_held_out_text_excludes_all_training_data(member: MemberData) -> None:
    def languages(names: list[str], build: BuildManifest = FRESH) -> list[str]:
        return list(held_out_files(ground(member), names, build))

    assert languages([PRIVATE_NOTES]) == ["de", "fr"]
    member.change(HELD_OUT_FRENCH, uses=["evaluation", "sovereign-build"])
    assert languages([HELD_OUT_FRENCH]) == ["de"]
    assert languages([PRIVATE_NOTES], make_manifest(make_stage(data=(make_data_used(HELD_OUT_FRENCH),)))) == ["de"]
    member.change(HELD_OUT_FRENCH, label="sovereign", residency="FR")
    assert languages([PRIVATE_NOTES]) == ["de"]
    member.add("more French", "held/more.txt", make_text("fr", 9), uses=["evaluation"], language="fr")
    (file,) = held_out_files(ground(member), [PRIVATE_NOTES], FRESH)["fr"]
    assert file.name.endswith("more.txt")
    assert file.field == "text"


def test_own_languages_include_those_of_earlier_stages(member: MemberData) -> None:
    assert own_languages(ground(member), [PRIVATE_NOTES], FRESH) == {"de"}
    member.add("recordings", "ja.txt", make_text("fr", 4), language="ja")
    assert own_languages(ground(member), ["recordings"], make_manifest(make_stage(data=(make_data_used("gone"),)))) == {
        "de",
        "ja",
    }


def test_sft_stage_requires_rows(member: MemberData) -> None:
    with pytest.raises(DataError, match="the stage sft takes rows"):
        training_files(ground(member), "sft", [PRIVATE_NOTES])
    member.add_rows("answers", "answers.jsonl", [{"prompt": "?", "completion": "!"}])
    assert len(training_files(ground(member), "sft", ["answers"])) == 1
