"""Tests `tapestry build auto` with its jobs in this process. The tutorial's test runs them in the sandbox."""

import os
import random
import shutil
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from peft import PeftModel

from peers.data.shards.encoding import ByteEncoding
from peers.data.shards.own import create_copy_folder, packed_text, read_held_out_sequences
from peers.machine.trainer_memory import TrainerSetup
from peers.models.lora.frozen import load_adapted
from peers.models.lora.frozen_sources import frozen_of
from peers.models.lora.options import Lora
from peers.privacy.extraction import new_canaries
from peers.provenance.mark import is_sovereign
from peers.tools.build import plan, rebase, worker
from peers.tools.build.auto import learner, stage
from peers.tools.build.auto.peer import copy_trainer_state
from peers.tools.build.jobs import HeldOutPart
from peers.tools.cli import build_auto, build_inputs
from peers.training.inner_optimizer import inner_optimizer, make_states
from peers.training.state.files import RECENT_STEPS_FILE, STATE_FILE, remove_saved_state
from peers.training.state.inner_state import InnerState, usable_digests
from peers.training.state.recent_steps import RecentStepsWriter
from swarm import events
from swarm.charter.files import read as read_charter
from swarm.charter.sizes import fragments_of
from swarm.sandbox.start import Scratch
from tests.command_line import tapestry
from tests.long import LAB
from tests.processes.commands import run_as_process, run_in_process
from tests.unit.peers.data.own_text import make_trainer_data
from tests.unit.peers.tools.build.command_line import WRONG_USAGE
from tests.unit.peers.tools.build.inputs import HELD_OUT_FRENCH, HELD_OUT_GERMAN, PRIVATE_NOTES, MemberData, make_text
from tests.unit.peers.tools.build.local_worker import LocalWorker
from tests.unit.peers.tools.export.adopted_run import make_chat_model, tapestry_json, write_adopted_state_folder
from tests.unit.peers.tools.export.builds import add_stage, begin_build
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY

# peft itself uses the deprecated property.
pytestmark = pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated")


@pytest.fixture(autouse=True)
def local_worker(monkeypatch: pytest.MonkeyPatch) -> LocalWorker:
    local = LocalWorker()
    monkeypatch.setattr(stage, "run_sandboxed", local)
    monkeypatch.setattr(worker, "_import_libraries", lambda job: None)
    monkeypatch.setattr(build_auto, "prepare_in_process_of_its_own", build_inputs.prepare)
    monkeypatch.setattr(build_inputs, "_report", lambda text: None)
    monkeypatch.setattr(plan, "new_canaries", lambda count: new_canaries(count, random.Random(1)))
    return local


@pytest.fixture(scope="module")
def adapter_state(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("auto")
    state = write_adopted_state_folder(folder / "state", make_chat_model(folder / "checkpoint"), Lora(rank=2))
    OWN_IDENTITY.save(state / "identity.key")
    return state


@pytest.fixture
def data(member_data: MemberData) -> MemberData:
    """Enough text for both halves of the held-out part, and little for evaluation."""
    member_data.add(PRIVATE_NOTES, "notes.txt", make_text("de", seed=1, words=30_000), label="private")
    (member_data.folder / "held/de.txt").write_text(make_text("de", seed=2, words=20))
    (member_data.folder / "held/fr.txt").write_text(make_text("fr", seed=3, words=80))
    return member_data


def auto(build: Path, state: Path, data: MemberData, steps: int = 4) -> tuple[object, ...]:
    return "build", "auto", build, "--base", state, "--data", data.folder, "--jurisdiction", "DE", "--steps", steps


def test_build_is_compared_exported_and_signed(
    adapter_state: Path, data: MemberData, tmp_path: Path, local_worker: LocalWorker
) -> None:
    # Intervals need more text.
    data.add(PRIVATE_NOTES, "notes.txt", make_text("de", seed=1, words=60_000), label="private")
    (data.folder / "held/fr.txt").write_text(make_text("fr", seed=3, words=300))
    build = tmp_path / "build"
    command = auto(build, adapter_state, data)

    screen = tapestry(*command)
    report = tapestry_json(*command, "--alone")["auto"]

    assert screen.splitlines()[-1].startswith("to chat with it: tapestry sample ")
    assert "too little held-out text for an interval, which takes 4 sequences: de" in screen
    assert report["run_steps"] > 0
    assert len(local_worker.steps) == 4 + (report["run_steps"] + 4)
    own, _, french = report["texts"]
    assert own["build_minus"]["base"]["interval"][1] < 0
    assert french["loss"].keys() == {"start", "base", "alone", "build"}
    assert not list(build.rglob("shard-*")), "no copy of the text may remain"

    tapestry("export", build, "--out", tmp_path / "exported")
    assert is_sovereign(tmp_path / "exported")
    tapestry("lineage", "sign", build, "--state", adapter_state)
    assert "--steps 4" in tapestry(*auto(build, adapter_state, data, steps=5), code=WRONG_USAGE)


def test_stage_adapter_turns_the_base_into_the_model(adapter_state: Path, data: MemberData, tmp_path: Path) -> None:
    build = tmp_path / "build"
    tapestry(*auto(build, adapter_state, data), "--learning-rate", 0.03, "--retention-factor", 9)
    tapestry("export", build, "--out", tmp_path / "peft", "--format", "peft")

    def weights_of(model: Any) -> torch.Tensor:
        return torch.nn.utils.parameters_to_vector(model.parameters())

    wanted = weights_of(worker.load(str(build / "model")))
    base = worker.load(str(build / "base"))
    change = weights_of(base).dist(wanted)
    merged = PeftModel.from_pretrained(base, tmp_path / "peft").merge_and_unload()
    assert weights_of(merged).dist(wanted) < 0.1 * change  # both folders are rounded to bfloat16


@LAB  # CI interrupts a build that starts from the trainer's state, below.
def test_interrupted_build_gives_the_same_model(
    adapter_state: Path, data: MemberData, tmp_path: Path, local_worker: LocalWorker
) -> None:
    whole = tapestry_json(*auto(tmp_path / "whole", adapter_state, data))
    command = auto(tmp_path / "resumed", adapter_state, data)
    local_worker.stop_at = 1

    assert "the same command resumes" in tapestry(*command, code=1)
    assert tapestry_json(*command)["result"] == whole["result"]
    assert tapestry_json(*command)["auto"] == whole["auto"]
    assert local_worker.steps == [1, 2, 3, 4] * 2


def copy_with_trainer_state(adapter_state: Path, data: MemberData, state: Path, *, mean_step: float) -> Path:
    """Copy a state folder, and add what a trainer saves after training on the member's notes."""
    shutil.copytree(adapter_state, state)
    data.change(PRIVATE_NOTES, label="open", uses=["shared-base", "sovereign-build"])
    charter = read_charter(state / "charter.toml").charter
    digests = usable_digests(charter, [file.path for file in make_trainer_data(data.folder, state).trained], "full")
    scratch = Scratch(state).path

    model = load_adapted(frozen_of(state, charter.model), charter.model.adapter)
    optimizer = inner_optimizer(model, charter.training)
    make_states(optimizer)
    InnerState(scratch, model, optimizer, digests[0]).save_if_due(1, 10)
    update_N = np.full(charter.model.parameters, 10 * mean_step, np.float32)
    RecentStepsWriter(scratch, fragments_of(charter), digests).add(1, update_N, steps=10)
    return state


def test_build_starts_from_the_trainers_state_also_after_an_interruption(
    adapter_state: Path, data: MemberData, tmp_path: Path, local_worker: LocalWorker
) -> None:
    state = copy_with_trainer_state(adapter_state, data, tmp_path / "state", mean_step=1e-5)
    whole = tapestry_json(*auto(tmp_path / "whole", state, data))
    command = auto(tmp_path / "resumed", state, data)
    local_worker.stop_at = 1
    assert "the same command resumes" in tapestry(*command, code=1)
    remove_saved_state(state / "trainer")

    resumed = tapestry_json(*command)
    repeated = tapestry_json(*command)

    assert (whole["auto"]["is_warm"], whole["auto"]["repeated_steps"]) == (True, 6)
    assert whole["auto"]["build"]["best_step"] == 4
    assert resumed["result"] == whole["result"]
    assert repeated["auto"] == whole["auto"]
    assert local_worker.steps == [1, 2, 3, 4] * 2
    assert not list((tmp_path / "resumed").rglob(RECENT_STEPS_FILE))


def test_harmful_recent_steps_leave_the_shared_base(adapter_state: Path, data: MemberData, tmp_path: Path) -> None:
    state = copy_with_trainer_state(adapter_state, data, tmp_path / "state", mean_step=0.0)
    path = state / "trainer" / RECENT_STEPS_FILE
    path.write_bytes(path.read_bytes()[:-400] + np.full(100, np.nan, np.float32).tobytes())

    report = tapestry_json(*auto(tmp_path / "build", state, data))["auto"]

    loss = report["texts"][0]["loss"]
    assert report["build"]["best_step"] == 0
    assert loss["build"] == loss["base"]


def test_trainers_state_is_not_used_if_some_of_its_data_is_not_for_builds(
    adapter_state: Path, data: MemberData, tmp_path: Path
) -> None:
    data.add("letters", "letters.txt", make_text("de", seed=5), label="open", uses=["shared-base"])
    state = copy_with_trainer_state(adapter_state, data, tmp_path / "state", mean_step=1e-5)

    report = tapestry_json(*auto(tmp_path / "build", state, data, steps=2))["auto"]

    assert (report["is_warm"], report["repeated_steps"]) == (False, 0)


def test_links_and_pipes_of_the_trainer_are_not_copied(tmp_path: Path) -> None:
    scratch = Scratch(tmp_path).path
    (tmp_path / "identity.key").write_text("secret")
    (scratch / STATE_FILE).symlink_to(tmp_path / "identity.key")
    os.mkfifo(scratch / RECENT_STEPS_FILE)

    copy_trainer_state(tmp_path, tmp_path / "copy")

    assert not list((tmp_path / "copy").iterdir())


@LAB
def test_harmful_training_keeps_the_shared_base(state_folder: Path, data: MemberData, tmp_path: Path) -> None:
    command = (*auto(tmp_path / "build", state_folder, data, steps=2), "--learning-rate", 3)

    assert "the model equals the Shared Base" in tapestry(*command)
    loss = tapestry_json(*command)["auto"]["texts"][0]["loss"]
    assert loss["build"] == loss["base"] != loss["start"]


def test_refused_build_of_little_text_is_not_trained_again(
    state_folder: Path, data: MemberData, tmp_path: Path, local_worker: LocalWorker
) -> None:
    data.add(PRIVATE_NOTES, "notes.txt", make_text("de", seed=1, words=300))
    exam = [{"question": "Dove?", "choices": ["qui", "là"], "answer": 0}]
    data.add_rows("exam", "exam.jsonl", exam, uses=["evaluation"], language="it")
    command = auto(tmp_path / "build", state_folder, data)

    assert "the quality check refuses" in tapestry(*command, "--retention-factor", 0.1, code=1)
    assert not (tmp_path / "build/model").exists()
    assert "too little held-out text to choose the best step" in tapestry(*command)
    assert local_worker.steps == [1, 2]
    assert [text["language"] for text in tapestry_json(*command)["auto"]["texts"]] == ["de", "fr"], "an exam is no text"


def test_peers_sample_stays_held_out_after_text_is_added(state_folder: Path, data: MemberData, tmp_path: Path) -> None:
    state = shutil.copytree(state_folder, tmp_path / "state")
    data.change(PRIVATE_NOTES, label="open", uses=["shared-base", "sovereign-build"])
    location = create_copy_folder(state, data.folder)
    text = make_trainer_data(data.folder, state)
    copy = packed_text(text, location, ByteEncoding(), "", lambda _: None, print, sequence_length=256)
    sample = HeldOutPart(sequences=read_held_out_sequences(copy, 256).tolist(), has_bos=False)
    with (data.folder / "notes.txt").open("a") as file:
        file.write(make_text("de", seed=7))

    document = tapestry_json(*auto(tmp_path / "build", state, data, steps=2))

    assert document["stages"][0]["evaluation"]["held_out"]["digest"] == sample.digest
    assert document["auto"]["notes"] == []


def test_evaluation_data_is_needed_only_if_the_policy_asks_for_it(
    adapter_state: Path, data: MemberData, tmp_path: Path, local_worker: LocalWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rebase, "run_sandboxed", local_worker)
    del data.policy[HELD_OUT_GERMAN], data.policy[HELD_OUT_FRENCH]
    shutil.rmtree(data.folder / "held")
    build = tmp_path / "build"
    command = auto(build, adapter_state, data, steps=2)

    data.change(PRIVATE_NOTES, require_held_out=True)
    assert "no held-out text in another language" in tapestry(*command, code=1)
    assert not build.exists()

    data.change(PRIVATE_NOTES, require_held_out=None)
    screen = tapestry(*command)
    assert "your own" in screen
    assert "nothing has checked whether the build forgets other languages" in screen
    assert rebase.evaluate_build(build, lambda message: None).reasons == ()


def test_text_that_is_not_for_builds_is_refused(state_folder: Path, member_data: MemberData, tmp_path: Path) -> None:
    member_data.change(PRIVATE_NOTES, uses=["shared-base"])

    message = tapestry(*auto(tmp_path / "build", state_folder, member_data), code=1)

    assert f"{PRIVATE_NOTES} may be used for shared-base" in message
    assert not (tmp_path / "build").exists()


def test_wrong_folders_are_named(state_folder: Path, tmp_path: Path) -> None:
    command = partial(tapestry, "build", "auto", code=WRONG_USAGE)
    by_recipe = add_stage(begin_build(tmp_path, state_folder))

    assert "--data" in command(tmp_path / "build", "--base", state_folder)
    assert "no peer's state folder" in command(tmp_path / "build", "--base", tmp_path)
    assert "is no build" in command(tmp_path, "--base", state_folder)
    assert "stages from another command" in command(by_recipe, "--base", state_folder, code=1)


@LAB
def test_packed_corpus_is_read_in_the_sandbox(adapter_state: Path, data: MemberData, tmp_path: Path) -> None:
    data.change(PRIVATE_NOTES, label="open", uses=["shared-base", "sovereign-build"], require_held_out=False)
    corpus = tmp_path / "corpus"
    tapestry("corpus", "pack", data.folder, "--out", corpus, "--tokenizer", adapter_state.with_name("checkpoint"))

    result = run_as_process("build", "auto", tmp_path / "build", "--base", adapter_state, "--data", corpus, "--steps=2")

    assert result.returncode == 0, result.stderr


@LAB
def test_training_alone_refuses_changed_text(state_folder: Path, data: MemberData, tmp_path: Path) -> None:
    command = auto(tmp_path / "build", state_folder, data)
    tapestry(*command)
    data.add(PRIVATE_NOTES, "notes.txt", make_text("de", seed=9))

    assert "your text has changed" in tapestry(*command, "--alone", code=1)
    assert not list(tmp_path.rglob("shard-*"))


@LAB
@pytest.mark.parametrize("mode", ["float32", "lean"])
def test_all_weights_are_trained_in_each_memory_mode(
    mode: Any, state_folder: Path, data: MemberData, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(learner, "TrainerSetup", partial(TrainerSetup, memory_mode=mode))

    loss = tapestry_json(*auto(tmp_path / "build", state_folder, data), "--alone")["auto"]["texts"][0]["loss"]

    assert loss["build"] < loss["base"]
    assert loss["alone"] < loss["start"]
    tapestry("export", tmp_path / "build", "--out", tmp_path / "exported")


@LAB
def test_frozen_weights_are_nf4_if_the_peers_were(
    adapter_state: Path, data: MemberData, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_up = events.TrainerSetUp(
        device="cpu", name="", memory_bytes=0, precision="fp32", micro_batch=1, batch=4, reason="frozen weights in NF4"
    )
    monkeypatch.setattr("peers.tools.build.auto.peer._read_starts", lambda state: [set_up])

    result = run_in_process(*auto(tmp_path / "build", adapter_state, data))

    assert result.returncode == 0
    assert "frozen weights in NF4" in result.stderr
