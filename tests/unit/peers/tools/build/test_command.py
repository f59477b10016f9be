"""`tapestry build` refuses unusable input with one sentence and the right exit code, and leaves nothing behind."""

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

import pytest

from peers.machine.accelerator import Device, cpu
from peers.machine.drivers import AcceleratorError
from peers.machine.sandbox_level import SandboxChoice
from peers.tools.build.folder import BuildError
from peers.tools.build.jobs import TrainStage
from peers.tools.build.manifest import read_manifest, write_manifest
from peers.tools.build.sources import policy_digests
from swarm.errors import StateError
from swarm.storage.policies import kept_policies, policy_path
from tests.unit.peers.tools.build.command_line import tapestry_build
from tests.unit.peers.tools.build.inputs import HELD_OUT_FRENCH, PRIVATE_NOTES, MemberData
from tests.unit.peers.tools.build.manifests import make_data_used, make_manifest, make_stage, write_weights


@pytest.fixture
def begun(state: Path, member: MemberData, tmp_path: Path) -> Path:
    """A build without a stage."""
    build = tmp_path / "acme-1"
    tapestry_build("new", build, "--base", state, "--data", member.folder, "--member", "acme", "--jurisdiction", "DE")
    return build


def test_new_build_records_its_base_and_policy(begun: Path, state: Path, member: MemberData) -> None:
    found = read_manifest(begun)
    assert (found.base.round, found.member, found.jurisdiction) == (2, "acme", "DE")
    assert found.base.checkpoint == str(state)
    assert found.data_folder == str(member.folder)
    assert {path.name for path in begun.iterdir()} == {"base", "build.json", "policies"}
    assert [path.stem for path in (begun / "policies").iterdir()] == [found.policy_digest]
    assert json.loads(tapestry_build("show", begun, "--json"))["base"]["round"] == 2
    assert "Shared Base of round 2" in tapestry_build("show", begun)
    assert "no model yet" in tapestry_build("show", begun)


def test_a_build_names_the_files_that_it_leaves_out(state: Path, member: MemberData, tmp_path: Path) -> None:
    (member.folder / "letters.zip").write_bytes(bytes(10**6))
    argv = ("new", tmp_path / "acme-1", "--base", state, "--data", member.folder, "--jurisdiction", "DE", "--json")
    report = json.loads(tapestry_build(*argv))
    assert report["left_out"] == [{"path": "letters.zip", "why": "an archive: unpack it"}]
    assert "most of the data is left out" in report["warnings"][0]


def test_a_build_that_cannot_begin_leaves_nothing(state: Path, member: MemberData, tmp_path: Path) -> None:
    build = tmp_path / "acme-1"

    def new(code: int, base: Path = state, data: Path = member.folder, place: Path = build, *more: object) -> str:
        output = tapestry_build("new", place, "--base", base, "--data", data, *more, code=code)
        assert not build.exists()
        return output

    assert "--base" in new(2, base=tmp_path / "none")
    assert "--data" in new(2, data=tmp_path / "none")
    assert "is not verified" in new(1, base=write_weights(tmp_path / "found", 1.0))
    assert "end at round 2" in new(1, state, member.folder, build, "--round", 3)
    assert "did you mean DE" in new(2, state, member.folder, build, "--jurisdiction", "Germny")
    assert "is the data folder" in new(1, place=member.folder / "acme-1")
    pickled = write_weights(tmp_path / "pickled", 1.0)
    (pickled / "pytorch_model.bin").touch()
    assert "is a pickle file" in new(1, base=pickled)
    member.change(HELD_OUT_FRENCH, language="de")
    assert "no held-out text in another language" in new(1, state, member.folder, build, "--jurisdiction", "DE")
    member.change(HELD_OUT_FRENCH, language="fr")
    member.change(PRIVATE_NOTES, label=None)
    assert "data without a label is refused" in new(1)
    (member.folder / "policy.toml").unlink()
    assert "data without a label is refused" in new(1)


def test_invalid_setting_is_reported_with_its_option_name(tmp_path: Path) -> None:
    argv = ("cpt", tmp_path / "acme-1", "--data", PRIVATE_NOTES)
    assert "learning_rate (--learning-rate) is -1.0" in tapestry_build(*argv, "--learning-rate", -1, code=1)
    assert "max_exposure_bits (--max-exposure-bits) 40" in tapestry_build(*argv, "--max-exposure-bits", 40, code=1)


def test_a_stage_without_its_data_label_is_refused(begun: Path, member: MemberData) -> None:
    assert "[unlabelled]" in tapestry_build("cpt", begun, "--data", "somebody's mail", code=1)
    assert "[purpose_mismatch]" in tapestry_build("cpt", begun, "--data", HELD_OUT_FRENCH, code=1)
    (member.folder / "more.txt").write_text("no label at all")
    assert "[unlabelled]" in tapestry_build("cpt", begun, "--data", PRIVATE_NOTES, code=1)
    (member.folder / "more.txt").unlink()
    write_manifest(
        begun,
        make_manifest(
            base=read_manifest(begun).base,
            jurisdiction="",
            data_folder=str(member.folder),
            policy=str(member.folder / "policy.toml"),
        ),
    )
    assert "[outside_residency]" in tapestry_build("cpt", begun, "--data", PRIVATE_NOTES, code=1)
    noted = [json.loads(line) for line in (begun / "decisions.jsonl").read_text().splitlines()]
    assert [entry["decision"].split("/")[0] for entry in noted] == ["denied"] * 3
    assert not (begun / "work").exists()
    assert read_manifest(begun).stages == ()


def test_every_policy_used_in_a_decision_is_kept(begun: Path, member: MemberData) -> None:
    tapestry_build("cpt", begun, "--data", HELD_OUT_FRENCH, code=1)
    first = (member.folder / "policy.toml").read_text()
    member.change(HELD_OUT_FRENCH, licence="MIT")
    tapestry_build("cpt", begun, "--data", HELD_OUT_FRENCH, code=1)
    kept = kept_policies(begun)
    assert policy_digests(begun) == kept.keys()
    assert len(kept) == 2
    texts = {policy_path(begun, digest).read_text() for digest in kept}
    assert texts == {first, (member.folder / "policy.toml").read_text()}
    assert all(policy_path(begun, digest).stat().st_mode & 0o077 == 0 for digest in kept)
    with (begun / "decisions.jsonl").open("a") as file:
        file.write("{}\n")
    with pytest.raises(StateError, match="line 3 is no decision"):
        policy_digests(begun)


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        (lambda member: member.change("held-out German", uses=["shared-base"]), "no held-out text in 'de'"),
        (lambda member: member.change(HELD_OUT_FRENCH, uses=["shared-base"]), "no held-out text in another language"),
        (lambda member: member.change(HELD_OUT_FRENCH, label="sovereign", residency="FR"), "in another language"),
    ],
)
def test_missing_evaluation_data_is_reported_before_training(
    begun: Path, member: MemberData, change: Callable[[MemberData], None], cause: str
) -> None:
    change(member)
    assert cause in tapestry_build("cpt", begun, "--data", PRIVATE_NOTES, "--sequence-length", 64, code=1)
    assert read_manifest(begun).stages == ()
    assert not list((begun / "work").glob("*cpt*"))


def test_impossible_requests_are_refused_before_training(begun: Path, member: MemberData, tmp_path: Path) -> None:
    assert "takes 128 tokens" in tapestry_build("cpt", begun, "--data", PRIVATE_NOTES, code=1)
    assert "takes rows" in tapestry_build("sft", begun, "--data", PRIVATE_NOTES, code=1)
    assert "too few for 2 canaries" in tapestry_build(
        "cpt", begun, "--data", PRIVATE_NOTES, "--steps", 1, "--batch-size", 1, code=1
    )
    assert "would refuse nothing" in tapestry_build(
        "cpt", begun, "--data", PRIVATE_NOTES, "--max-exposure-bits", 99, code=1
    )
    assert "learning_rate (--learning-rate) is 0" in tapestry_build(
        "cpt", begun, "--data", PRIVATE_NOTES, "--learning-rate", 0, code=1
    )
    assert "see `tapestry build cpt --help`" in tapestry_build(
        "cpt", begun, "--data", PRIVATE_NOTES, "--method", "magic", code=2
    )
    assert "does not exist" in tapestry_build("cpt", tmp_path / "none", "--data", PRIVATE_NOTES, code=2)
    assert "does not exist" in tapestry_build("run", begun, "--recipe", tmp_path / "none.toml", code=2)
    assert "holds no build.json" in tapestry_build("show", member.folder, code=1)
    assert "has no model yet" in tapestry_build("evaluate", begun, code=1)
    assert "has no model yet" in tapestry_build("rebase", begun, "--base", begun, "--out", tmp_path / "moved", code=1)


def test_files_of_a_build_that_were_changed_are_noticed(begun: Path) -> None:
    weights_file = begun / "base" / "model.safetensors"
    data = bytearray(weights_file.read_bytes())
    data[-1] ^= 1
    weights_file.write_bytes(data)
    assert "are not those on record" in tapestry_build(
        "cpt", begun, "--data", PRIVATE_NOTES, "--sequence-length", 64, code=1
    )
    (begun / "base" / "optimizer.pt").touch()
    assert "is a pickle file" in tapestry_build("cpt", begun, "--data", PRIVATE_NOTES, "--sequence-length", 64, code=1)


def test_recipe_that_differs_from_the_finished_stages_is_refused(begun: Path, tmp_path: Path) -> None:
    write_manifest(
        begun,
        make_manifest(
            make_stage(data=(make_data_used(PRIVATE_NOTES),)),
            base=read_manifest(begun).base,
            data_folder=read_manifest(begun).data_folder,
            policy=read_manifest(begun).policy,
        ),
    )
    recipe = tmp_path / "recipe.toml"
    recipe.write_text(f'version = 1\n[[stage]]\nstage = "cpt"\ndata = ["{PRIVATE_NOTES}"]\n')
    assert "Begin another build for another recipe" in tapestry_build("run", begun, "--recipe", recipe, code=1)


@pytest.mark.parametrize(
    ("kind", "precisions", "wanted"),
    [
        ("cuda", ("fp32", "bf16", "fp16"), ("cuda", "bf16", 2)),
        ("xpu", ("fp32", "fp16"), ("xpu", "fp16", 2)),
        ("another", ("fp32", "bf16"), ("another", "fp32", 1)),
    ],
)
def test_a_stage_gets_the_machines_accelerator_and_its_precision(
    begun: Path, monkeypatch: pytest.MonkeyPatch, kind: str, precisions: Any, wanted: tuple[str, str, int]
) -> None:
    given: list[tuple[str, str, int]] = []

    def worker(job: TrainStage, *_: object, ranks: int, **__: object) -> NoReturn:
        given.append((job.device, job.precision, ranks))
        raise BuildError("no such card")

    monkeypatch.setattr("peers.tools.build.console.find", lambda *_: Device(kind, "a card", 2**33, precisions, count=2))
    monkeypatch.setattr(
        "peers.tools.build.console.choose_level", lambda _, ranks, *__, **___: SandboxChoice(ranks=ranks)
    )
    monkeypatch.setattr("peers.tools.build.stages.run_sandboxed", worker)
    assert "no such card" in tapestry_build("cpt", begun, "--data", PRIVATE_NOTES, "--sequence-length", "64", code=1)
    assert given == [wanted]


def test_broken_gpu_is_an_error_unless_cpu_is_requested(begun: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(choice: str, shown: object) -> Device:
        if choice == "cpu":
            return cpu()
        raise AcceleratorError("this machine has an NVIDIA GPU, and it does not start", "mend its driver")

    monkeypatch.setattr("peers.tools.build.console.find", broken)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    assert "does not start: mend its driver" in tapestry_build("cpt", begun, "--data", PRIVATE_NOTES, code=1)
    assert "no data set" in tapestry_build("cpt", begun, "--data", "nothing", "--device", "cpu", code=1)
    assert os.environ["CUDA_VISIBLE_DEVICES"] == ""
