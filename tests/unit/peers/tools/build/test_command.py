"""Tests how `tapestry build` begins a build, and that it refuses unusable input in one sentence before any training.

A *build* is a folder in which a member fine-tunes the Shared Base. Each command `cpt` (continued pretraining) or `sft`
(instruction tuning) adds a *stage* to its *manifest*, and `run` adds all stages of a *recipe*. The member's data policy
decides on every stage, and the build logs that decision in `decisions.jsonl`.
"""

import json
import os
import shutil
import stat
from pathlib import Path
from typing import Any, NoReturn

import pytest

from peers.data.policy_help import suggested_policy
from peers.machine.accelerator import Device, cpu
from peers.machine.drivers import AcceleratorError
from peers.machine.sandbox_level import SandboxChoice
from peers.tools.build.folder import BuildError
from peers.tools.build.jobs import TrainStage
from peers.tools.build.manifest import read_manifest, write_manifest
from peers.tools.build.sources import policy_digests
from swarm.errors import StateError
from swarm.sovereignty.policy import read_policy
from swarm.storage.policies import kept_policies, policy_path
from tests.unit.peers.tools.build.command_line import WRONG_USAGE, create_build, expect_build_error, tapestry_build
from tests.unit.peers.tools.build.inputs import (
    HELD_OUT_FRENCH,
    HELD_OUT_GERMAN,
    PRIVATE_NOTES,
    ROUNDS,
    MemberData,
    make_text,
    pack_like_peer,
)
from tests.unit.peers.tools.build.local_worker import LocalWorker
from tests.unit.peers.tools.build.manifests import make_data_used, make_manifest, make_stage, write_weights

SHORT_SEQUENCES = ("--sequence-length", 64)
"""The default of 256 tokens is too long for the tiny model."""


@pytest.fixture
def build(state_folder: Path, member_data: MemberData, tmp_path: Path) -> Path:
    """A new build without a stage."""
    return create_build(tmp_path / "acme-1", state_folder, member_data.folder, "--member", "acme")


def expect_cpt_error(build: Path, *options: object, data: str = PRIVATE_NOTES, exit_code: int = 1) -> str:
    return expect_build_error("cpt", build, "--data", data, *options, exit_code=exit_code)


def expect_new_error(build: Path, base: Path, data: Path, *options: object, exit_code: int = 1) -> str:
    """Run a `build new` that must fail without leaving a folder, and return its message."""
    message = expect_build_error("new", build, "--base", base, "--data", data, *options, exit_code=exit_code)
    assert not build.exists()
    return message


def test_new_build_records_its_base_and_policy(build: Path, state_folder: Path, member_data: MemberData) -> None:
    manifest = read_manifest(build)

    assert manifest.base.round == ROUNDS
    assert manifest.base.checkpoint == str(state_folder)
    assert manifest.member == "acme"
    assert manifest.jurisdiction == "DE"
    assert manifest.data_folder == str(member_data.folder)
    assert {path.name for path in build.iterdir()} == {"base", "build.json", "policies"}
    assert [path.stem for path in (build / "policies").iterdir()] == [manifest.policy_digest]


def test_show_names_the_base_of_a_new_build(build: Path) -> None:
    document = json.loads(tapestry_build("show", build, "--json"))
    text = tapestry_build("show", build)

    assert document["base"]["round"] == ROUNDS
    assert f"Shared Base of round {ROUNDS}" in text
    assert "no model yet" in text


def test_a_build_names_the_files_that_it_leaves_out(
    state_folder: Path, member_data: MemberData, tmp_path: Path
) -> None:
    (member_data.folder / "letters.zip").write_bytes(bytes(10**6))

    output = tapestry_build(
        "new",
        tmp_path / "acme-1",
        "--base",
        state_folder,
        "--data",
        member_data.folder,
        "--jurisdiction",
        "DE",
        "--json",
    )

    report = json.loads(output)
    assert report["left_out"] == [{"path": "letters.zip", "why": "an archive: unpack it"}]
    assert "most of the data is left out" in report["warnings"][0]


def test_no_build_begins_with_wrong_arguments(state_folder: Path, member_data: MemberData, tmp_path: Path) -> None:
    build = tmp_path / "acme-1"
    data = member_data.folder
    missing = tmp_path / "none"

    assert "--base" in expect_new_error(build, missing, data, exit_code=WRONG_USAGE)
    assert "--data" in expect_new_error(build, state_folder, missing, exit_code=WRONG_USAGE)
    assert "did you mean DE" in expect_new_error(
        build, state_folder, data, "--jurisdiction", "Germny", exit_code=WRONG_USAGE
    )
    assert "is the data folder" in expect_new_error(data / "acme-1", state_folder, data)


def test_no_build_begins_on_an_unusable_base(state_folder: Path, member_data: MemberData, tmp_path: Path) -> None:
    build = tmp_path / "acme-1"
    unverified = write_weights(tmp_path / "unverified", value=1.0)
    with_pickle = write_weights(tmp_path / "pickled", value=1.0)
    (with_pickle / "pytorch_model.bin").touch()

    assert "is not verified" in expect_new_error(build, unverified, member_data.folder)
    assert "is a pickle file" in expect_new_error(build, with_pickle, member_data.folder)
    assert "end at round 2" in expect_new_error(build, state_folder, member_data.folder, "--round", ROUNDS + 1)


def test_no_build_begins_with_only_one_language(state_folder: Path, member_data: MemberData, tmp_path: Path) -> None:
    member_data.change(HELD_OUT_FRENCH, language="de")

    error = expect_new_error(tmp_path / "acme-1", state_folder, member_data.folder, "--jurisdiction", "DE")

    assert "no held-out text in another language" in error


def test_no_build_begins_with_unlabelled_data(state_folder: Path, member_data: MemberData, tmp_path: Path) -> None:
    build = tmp_path / "acme-1"

    member_data.change(PRIVATE_NOTES, label=None)
    assert "data without a label is refused" in expect_new_error(build, state_folder, member_data.folder)

    (member_data.folder / "policy.toml").unlink()
    assert "data without a label is refused" in expect_new_error(build, state_folder, member_data.folder)


def test_invalid_setting_is_reported_with_its_option_name(tmp_path: Path) -> None:
    build = tmp_path / "acme-1"

    assert "learning_rate (--learning-rate) is -1.0" in expect_cpt_error(build, "--learning-rate", -1)
    assert "max_exposure_bits (--max-exposure-bits) 40" in expect_cpt_error(build, "--max-exposure-bits", 40)


def test_a_stage_that_the_policy_forbids_is_refused_and_logged(build: Path, member_data: MemberData) -> None:
    assert "[unlabelled]" in expect_cpt_error(build, data="somebody's mail")
    assert "[purpose_mismatch]" in expect_cpt_error(build, data=HELD_OUT_FRENCH)

    # Private data may only be used in its own country, so a build that does not know where it runs is refused.
    manifest = make_manifest(
        base=read_manifest(build).base,
        jurisdiction="",
        data_folder=str(member_data.folder),
        policy=str(member_data.folder / "policy.toml"),
    )
    write_manifest(build, manifest)
    assert "[outside_residency]" in expect_cpt_error(build)

    log = [json.loads(line) for line in (build / "decisions.jsonl").read_text().splitlines()]
    assert [entry["decision"].split("/")[0] for entry in log] == ["denied"] * 3
    assert not (build / "work").exists()
    assert read_manifest(build).stages == ()


def test_an_unlabelled_file_stops_a_stage_before_any_decision(build: Path, member_data: MemberData) -> None:
    (member_data.folder / "more.txt").write_text("no label at all")

    assert "[unlabelled]" in expect_cpt_error(build)

    assert not (build / "decisions.jsonl").exists()
    assert not (build / "work").exists()
    assert read_manifest(build).stages == ()


def test_every_policy_used_in_a_decision_is_kept(build: Path, member_data: MemberData) -> None:
    policy_file = member_data.folder / "policy.toml"
    first_policy = policy_file.read_text()
    expect_cpt_error(build, data=HELD_OUT_FRENCH)
    member_data.change(HELD_OUT_FRENCH, licence="MIT")
    second_policy = policy_file.read_text()
    expect_cpt_error(build, data=HELD_OUT_FRENCH)

    digests = kept_policies(build).keys()

    assert digests == policy_digests(build)
    assert len(digests) == 2
    copies = [policy_path(build, digest) for digest in digests]
    assert {copy.read_text() for copy in copies} == {first_policy, second_policy}
    for copy in copies:
        assert not copy.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO), "only its owner may read a policy"

    # A damaged log of decisions is an error, because it could hide a policy.
    with (build / "decisions.jsonl").open("a") as file:
        file.write("{}\n")
    with pytest.raises(StateError, match="line 3 is no decision"):
        policy_digests(build)


@pytest.mark.parametrize(
    ("dataset", "policy_change", "message"),
    [
        (HELD_OUT_GERMAN, {"uses": ["shared-base"]}, "no held-out text in 'de'"),
        (HELD_OUT_FRENCH, {"uses": ["shared-base"]}, "no held-out text in another language"),
        # This text may not be read outside France.
        (HELD_OUT_FRENCH, {"label": "sovereign", "residency": "FR"}, "in another language"),
    ],
)
def test_missing_evaluation_data_is_reported_before_training(
    build: Path, member_data: MemberData, dataset: str, policy_change: dict[str, object], message: str
) -> None:
    member_data.change(dataset, **policy_change)

    assert message in expect_cpt_error(build, *SHORT_SEQUENCES)

    assert read_manifest(build).stages == ()
    assert not list((build / "work").glob("*cpt*"))


def test_impossible_stages_are_refused_before_training(build: Path) -> None:
    assert "takes 128 tokens" in expect_cpt_error(build)
    assert "too few for 2 canaries" in expect_cpt_error(build, "--steps", 1, "--batch-size", 1)
    assert "would refuse nothing" in expect_cpt_error(build, "--max-exposure-bits", 99)
    assert "learning_rate (--learning-rate) is 0" in expect_cpt_error(build, "--learning-rate", 0)
    assert "see `tapestry build cpt --help`" in expect_cpt_error(build, "--method", "magic", exit_code=WRONG_USAGE)
    assert "takes rows" in expect_build_error("sft", build, "--data", PRIVATE_NOTES)


def test_commands_name_the_build_recipe_or_model_that_they_lack(
    build: Path, member_data: MemberData, tmp_path: Path
) -> None:
    assert "does not exist" in expect_cpt_error(tmp_path / "none", exit_code=WRONG_USAGE)
    assert "does not exist" in expect_build_error(
        "run", build, "--recipe", tmp_path / "none.toml", exit_code=WRONG_USAGE
    )
    assert "holds no build.json" in expect_build_error("show", member_data.folder)
    assert "has no model yet" in expect_build_error("evaluate", build)
    assert "has no model yet" in expect_build_error("rebase", build, "--base", build, "--out", tmp_path / "moved")


def test_files_of_a_build_that_were_changed_are_noticed(build: Path) -> None:
    weights_file = build / "base" / "model.safetensors"
    data = bytearray(weights_file.read_bytes())
    data[-1] ^= 1
    weights_file.write_bytes(data)
    assert "are not those on record" in expect_cpt_error(build, *SHORT_SEQUENCES)

    (build / "base" / "optimizer.pt").touch()
    assert "is a pickle file" in expect_cpt_error(build, *SHORT_SEQUENCES)


def test_recipe_that_differs_from_the_finished_stages_is_refused(build: Path, tmp_path: Path) -> None:
    # The finished stage has the recipe's settings, but the digest of its data is another.
    stage = make_stage(data=(make_data_used(PRIVATE_NOTES),))
    original = read_manifest(build)
    write_manifest(
        build, make_manifest(stage, base=original.base, data_folder=original.data_folder, policy=original.policy)
    )
    recipe = tmp_path / "recipe.toml"
    recipe.write_text(f'version = 1\n[[stage]]\nstage = "cpt"\ndata = ["{PRIVATE_NOTES}"]\n')

    assert "Begin another build for another recipe" in expect_build_error("run", build, "--recipe", recipe)


@pytest.mark.parametrize(
    ("kind", "supported_precisions", "expected_precision", "expected_ranks"),
    [
        pytest.param("cuda", ("fp32", "bf16", "fp16"), "bf16", 2, id="bf16 is preferred"),
        pytest.param("xpu", ("fp32", "fp16"), "fp16", 2, id="fp16 without bf16"),
        pytest.param("another", ("fp32", "bf16"), "fp32", 1, id="one device of an unknown kind, in full precision"),
    ],
)
def test_a_stage_gets_the_machines_accelerator_and_its_precision(
    build: Path,
    monkeypatch: pytest.MonkeyPatch,
    kind: str,
    supported_precisions: Any,
    expected_precision: str,
    expected_ranks: int,
) -> None:
    requests: list[dict[str, object]] = []

    def record_request_and_fail(job: TrainStage, *_: object, ranks: int, **__: object) -> NoReturn:
        requests.append({"device": job.device, "precision": job.precision, "ranks": ranks})
        raise BuildError("no such card")

    def allow_all_ranks(_options: object, ranks: int, *_: object, **__: object) -> SandboxChoice:
        return SandboxChoice(ranks=ranks)

    memory_bytes = 8 * 2**30
    two_cards = Device(kind, "a card", memory_bytes, supported_precisions, count=2)
    monkeypatch.setattr("peers.tools.build.console.find", lambda *_: two_cards)
    monkeypatch.setattr("peers.tools.build.console.choose_level", allow_all_ranks)
    monkeypatch.setattr("peers.tools.build.stages.run_sandboxed", record_request_and_fail)

    assert "no such card" in expect_cpt_error(build, *SHORT_SEQUENCES)

    assert requests == [{"device": kind, "precision": expected_precision, "ranks": expected_ranks}]


def test_broken_gpu_is_an_error_unless_cpu_is_requested(build: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def find_device_beside_broken_gpu(requested_device: str, _: object) -> Device:
        if requested_device == "cpu":
            return cpu()
        raise AcceleratorError("this machine has an NVIDIA GPU, and it does not start", "mend its driver")

    monkeypatch.setattr("peers.tools.build.console.find", find_device_beside_broken_gpu)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")

    assert "does not start: mend its driver" in expect_cpt_error(build)

    # On the CPU, the command gets as far as the unknown data set, which saves this test the training.
    assert "no data set" in expect_cpt_error(build, "--device", "cpu", data="nothing")
    assert os.environ["CUDA_VISIBLE_DEVICES"] == ""


def test_a_build_under_the_policy_from_join_scores_what_the_peer_holds_out(
    state_folder: Path, member_data: MemberData, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peers.tools.build.stages.run_sandboxed", LocalWorker())
    (member_data.folder / "held/de.txt").write_text(make_text("de", seed=2, words=10_000))
    (member_data.folder / "policy.toml").write_text(suggested_policy(member_data.folder, "DE"))
    state = shutil.copytree(state_folder, tmp_path / "state")
    pack_like_peer(member_data.folder, state)
    name = read_policy(member_data.folder / "policy.toml").datasets[0].name
    build = create_build(tmp_path / "acme-1", state, member_data.folder)

    output = tapestry_build("cpt", build, "--data", name, "--steps", 8, *SHORT_SEQUENCES)

    score = read_manifest(build).stages[0].evaluation.held_out
    assert score is not None
    assert score.after < score.base
    assert f"your held-out text {score.after:.3f} bits per byte" in output
    assert f"this model needs {score.after:.3f} bits per byte" in (build / "model/README.md").read_text()
    assert "accepted; other languages not scored" in output
    assert "of the Shared Base: not measured" in (build / "model/README.md").read_text()
