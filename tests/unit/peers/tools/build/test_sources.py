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
from tests.unit.peers.tools.build.ground import OTHER, OWN, Member, text
from tests.unit.peers.tools.build.records import record, stage, used

FRESH = record()


def ground(member: Member) -> LabelledFolder:
    return read_labelled_folder(member.folder, member.folder / "policy.toml")


def refused(member: Member, name: str, build: BuildManifest = FRESH) -> tuple[str, str]:
    decision = decide(ground(member), [name], build)
    assert decision.verdict == "denied"
    return decision.code, decision.reason


def test_private_data_may_be_built_on_at_home(member: Member) -> None:
    found = ground(member)
    decision = decide(found, [OWN], FRESH)
    assert (decision.verdict, decision.code) == ("permit", Reason.ALLOWED)
    assert decision.policy == found.policy.digest
    assert found.policy.digest in decision.line
    assert [file.path.name for file in training_files(found, "cpt", [OWN])] == ["notes.txt"]


def test_each_rule_refuses_with_its_code(member: Member) -> None:
    code, reason = refused(member, "no such data")
    assert code == Reason.UNLABELLED
    assert "is no data set of" in reason
    assert OWN in reason
    assert refused(member, OTHER)[0] == Reason.PURPOSE_MISMATCH
    assert refused(member, OWN, record(jurisdiction="JP"))[0] == Reason.OUTSIDE_RESIDENCY
    code, reason = refused(member, OWN, record(jurisdiction=""))
    assert code == Reason.OUTSIDE_RESIDENCY
    assert "unknown" in reason
    member.change(OWN, privacy="enclave")
    assert refused(member, OWN)[0] == Reason.PRIVACY_MISSING


def test_data_of_earlier_stages_is_checked_against_the_current_policy(member: Member, tmp_path: Path) -> None:
    """The manifest keeps the policy that was in force when the stage passed."""
    member.add("archive", "archive.txt", text("de", 7), label="sovereign")
    build = record(stage(data=data_used(member.folder, training_files(ground(member), "cpt", ["archive"]), tmp_path)))
    assert decide(ground(member), [OWN], build).verdict == decide(ground(member), [], build).verdict == "permit"
    for change, expected, cause in (
        ({"uses": ["evaluation"]}, Reason.PURPOSE_MISMATCH, "may be used for evaluation, not for sovereign-build"),
        ({"privacy": "enclave"}, Reason.PRIVACY_MISSING, "in an attested enclave only"),
        ({"residency": "FR"}, Reason.OUTSIDE_RESIDENCY, "data of FR; the jurisdiction of this machine is DE"),
    ):
        before = dict(member.policy["archive"])
        member.change("archive", **change)
        for names in ([OWN], []):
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


def test_data_that_is_gone_from_the_disk_keeps_its_label(member: Member, tmp_path: Path) -> None:
    path = member.add("archive", "archive.txt", text("de", 7))
    build = record(stage(data=data_used(member.folder, training_files(ground(member), "cpt", ["archive"]), tmp_path)))
    path.unlink()
    assert decide(ground(member), [OWN], build).verdict == "permit"
    assert refused(member, "archive", build)[0] == Reason.UNLABELLED


def test_denial_is_logged_before_the_command_fails(member: Member, tmp_path: Path) -> None:
    build = record(stage(data=(used(OTHER),)))
    with pytest.raises(PolicyError, match=r"which stage 1-cpt was trained on, .* \[purpose_mismatch\]"):
        require_allowed(tmp_path, ground(member), (), build, "sign")
    assert require_allowed(tmp_path, ground(member), [OWN], FRESH, "cpt").verdict == "permit"
    noted = [json.loads(line) for line in (tmp_path / "decisions.jsonl").read_text().splitlines()]
    assert [(entry["stage"], entry["data"]) for entry in noted] == [("sign", [OTHER]), ("cpt", [OWN])]
    assert [entry["decision"].split("/")[0] for entry in noted] == ["denied", "permit"]


def test_a_refusal_ends_in_its_code(member: Member) -> None:
    error = denial_error(decide(ground(member), [OTHER], FRESH))
    assert type(error) is PolicyError
    assert str(error).endswith("[purpose_mismatch]")
    error = denial_error(decide(ground(member), ["no such data"], FRESH))
    assert type(error) is UnlabelledDataError
    assert "data without a label is refused" in str(error)


def test_unlabelled_data_is_refused(member: Member) -> None:
    (member.folder / "more.txt").write_text("no label at all")
    with pytest.raises(UnlabelledDataError, match=r"more\.txt has no label"):
        ground(member)
    (member.folder / "more.txt").unlink()
    member.change(OWN, label=None)
    with pytest.raises(UnlabelledDataError, match="data without a label is refused"):
        ground(member)


def test_held_out_text_excludes_all_training_data(member: Member) -> None:
    def languages(names: list[str], build: BuildManifest = FRESH) -> list[str]:
        return list(held_out_files(ground(member), names, build))

    assert languages([OWN]) == ["de", "fr"]
    member.change(OTHER, uses=["evaluation", "sovereign-build"])
    assert languages([OTHER]) == ["de"]
    assert languages([OWN], record(stage(data=(used(OTHER),)))) == ["de"]
    member.change(OTHER, label="sovereign", residency="FR")
    assert languages([OWN]) == ["de"]
    member.add("more French", "held/more.txt", text("fr", 9), uses=["evaluation"], language="fr")
    (file,) = held_out_files(ground(member), [OWN], FRESH)["fr"]
    assert file.name.endswith("more.txt")
    assert file.field == "text"


def test_own_languages_include_those_of_earlier_stages(member: Member) -> None:
    assert own_languages(ground(member), [OWN], FRESH) == {"de"}
    member.add("recordings", "ja.txt", text("fr", 4), language="ja")
    assert own_languages(ground(member), ["recordings"], record(stage(data=(used("gone"),)))) == {"de", "ja"}


def test_sft_stage_requires_rows(member: Member) -> None:
    with pytest.raises(DataError, match="the stage sft takes rows"):
        training_files(ground(member), "sft", [OWN])
    member.add_rows("answers", "answers.jsonl", [{"prompt": "?", "completion": "!"}])
    assert len(training_files(ground(member), "sft", ["answers"])) == 1
