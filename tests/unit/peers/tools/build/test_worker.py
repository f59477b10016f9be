"""Tests the *worker*, which trains and scores one stage of a member's fine-tuning, mostly in the test's own process.

A stage continues pretraining (`cpt`), or tunes on instructions (`sft`) or preferences (`dpo`), either all weights
(`full`) or an adapter (`lora`). It plants a *canary*, a secret, in its data. Afterwards, the canary's *rank* among
random alternatives shows whether it was memorised. Languages are scored in bits per byte, so lower is better.
"""

import itertools
import json
import math
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoTokenizer, TrainingArguments

from peers.data.digests import refuse_pickles, weights_digest
from peers.data.gather import DataFile
from peers.privacy.extraction import Canary
from peers.provenance.mark import is_sovereign
from peers.tools.build import checkpoints
from peers.tools.build.folder import work_folder
from peers.tools.build.jobs import (
    ADAPTER_FOLDER,
    CHECKPOINTS_FOLDER,
    Done,
    FromWorker,
    PhaseStarted,
    Score,
    Scoring,
    Step,
    Stopped,
    TrainStage,
)
from peers.tools.build.sandboxed import run_sandboxed
from peers.tools.build.settings import Settings
from peers.tools.build.training import on_one_device
from peers.tools.build.worker import load, run_job
from peers.tools.lineage.base import verify_base, write_base
from swarm.errors import DataError, ModelError
from swarm.sandbox.levels import NONE
from tests.long import LAB, LONG, long_after
from tests.simulated_device import KIND, Card, Machine
from tests.unit.peers.models.checkpoints import write_llama_checkpoint
from tests.unit.peers.models.operations import OperationRecorder
from tests.unit.peers.tools.build.inputs import MemberData, make_text
from tests.unit.peers.tools.build.manifests import write_weights
from tests.unit.peers.tools.build.sync_recorder import SyncRecorder
from tests.unit.peers.tools.export.one_letter_model import write_one_letter_model

STEPS = 8
CANARY = Canary(prefix="The file number of Nobody is ", secret="314159265358", alphabet="0123456789", suffix=".")
CANARY_ALTERNATIVES = 63


@pytest.fixture(scope="module")
def base(state_folder: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of a tiny Shared Base, for which every byte is a token."""
    folder = tmp_path_factory.mktemp("build") / "base"
    write_base(verify_base(state_folder, round_number=None), folder)
    return folder


@pytest.fixture
def member_data(member_data: MemberData) -> MemberData:
    """The usual folder with less held-out text, since every job scores all of it with two or three models."""
    for seed, language in enumerate(("de", "fr"), start=2):
        (member_data.folder / "held" / f"{language}.txt").write_text(make_text(language, seed, words=100), "utf-8")
    return member_data


def make_settings(steps: int, batch_size: int = 2, sequence_length: int = 64, **others: Any) -> Settings:
    return Settings(steps=steps, batch_size=batch_size, sequence_length=sequence_length, **others)


def as_data_file(path: Path) -> DataFile:
    return DataFile(path=bytes(path), field="text")


def make_scoring(member_data: MemberData) -> Scoring:
    """Return the request to score the canary, German, which the stage trains on, and French."""
    folder = member_data.folder / "held"
    return Scoring(
        held_out={"de": (as_data_file(folder / "de.txt"),), "fr": (as_data_file(folder / "fr.txt"),)},
        own=frozenset({"de"}),
        window=64,
        canaries=(CANARY,),
        alternatives=CANARY_ALTERNATIVES,
    )


def make_job(base: Path, member_data: MemberData, out: Path, data: Path | None = None, **changes: object) -> TrainStage:
    """Return the job of a LoRA `cpt` stage on `data`, by default the member's notes. `changes` replace its fields."""
    out.mkdir(exist_ok=True)
    job = TrainStage(
        stage="cpt",
        method="lora",
        settings=make_settings(STEPS, learning_rate=1e-2, checkpoint_steps=3),
        base=str(base),
        parent=str(base),
        files=(as_data_file(data or member_data.folder / "notes.txt"),),
        planted=(CANARY,),
        insertions=2,
        scoring=make_scoring(member_data),
        out=str(out),
    )
    return msgspec.structs.replace(job, **changes)


def add_tuning_rows(member_data: MemberData, stage: str) -> Path:
    """Add twenty rows in the layout that an `sft` or `dpo` stage takes, and return their file."""
    answers = {"completion": "Ja, gewiss."} if stage == "sft" else {"chosen": "Ja, gewiss.", "rejected": "Nein."}
    rows = [{"prompt": f"Frage {number}: ", **answers} for number in range(20)]
    return member_data.add_rows("rows", "rows.jsonl", rows)


@dataclass
class WorkerRun:
    """How a job ended, and the messages that the worker sent on the way."""

    outcome: Done | Stopped
    messages: list[FromWorker]

    @property
    def done(self) -> Done:
        """The outcome, which must be a finished job."""
        assert isinstance(self.outcome, Done)
        return self.outcome

    @property
    def phases(self) -> list[PhaseStarted]:
        return [message for message in self.messages if isinstance(message, PhaseStarted)]

    @property
    def steps(self) -> list[int]:
        return [message.step for message in self.messages if isinstance(message, Step)]

    @property
    def has_reported_damage(self) -> bool:
        return any(phase.is_damaged for phase in self.phases)


def run_worker(job: TrainStage | Score, stop_after_steps: float = math.inf) -> WorkerRun:
    messages: list[FromWorker] = []
    steps_made = itertools.count(1)  # The worker asks once after each step whether it should stop.
    outcome = run_job(job, messages.append, is_asked_to_stop=lambda: next(steps_made) >= stop_after_steps)
    return WorkerRun(outcome, messages)


@pytest.mark.parametrize("gpus", [0, 1, 2, 8])
def test_a_step_takes_the_recorded_batch_on_any_number_of_gpus(
    gpus: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    batch_size = 6
    arguments = TrainingArguments(output_dir=str(tmp_path), per_device_train_batch_size=batch_size, use_cpu=True)
    # On such a machine, `transformers` would count the GPUs and multiply the batch by their number.
    monkeypatch.setattr(arguments, "_n_gpu", gpus)
    assert arguments.train_batch_size == batch_size * max(1, gpus)

    assert on_one_device(arguments).train_batch_size == batch_size
    assert arguments.n_gpu == min(gpus, 1)


@LONG
def test_stopped_and_resumed_stage_ends_with_the_same_weights(
    base: Path, member_data: MemberData, tmp_path: Path
) -> None:
    straight_folder = tmp_path / "straight"
    resumed_folder = tmp_path / "resumed"

    straight = run_worker(make_job(base, member_data, straight_folder))
    assert [phase.what for phase in straight.phases] == ["loading", "training", "scoring"]
    assert straight.steps == list(range(1, STEPS + 1))
    check_scores(straight.done)

    # The same job is stopped and resumed in another folder.
    stopped = run_worker(make_job(base, member_data, resumed_folder), stop_after_steps=5)
    assert stopped.outcome == Stopped(step=5)
    resumed = run_worker(make_job(base, member_data, resumed_folder))
    assert [phase.resumed_step for phase in resumed.phases] == [0, 5, 0]
    assert resumed.done == straight.done
    assert weights_digest(resumed_folder / ADAPTER_FOLDER) == weights_digest(straight_folder / ADAPTER_FOLDER)
    for folder in (straight_folder / ADAPTER_FOLDER, resumed_folder / ADAPTER_FOLDER, straight_folder / "model"):
        refuse_pickles(folder)

    # A finished job is not trained again.
    repeated = run_worker(make_job(base, member_data, straight_folder))
    assert repeated.done == straight.done
    assert repeated.steps == []

    # The saved model scores as it did right after its training.
    score_job = Score(
        base=str(base), model=str(straight_folder / "model"), scoring=make_scoring(member_data), out=str(tmp_path)
    )
    from_disk = run_worker(score_job).done.evaluation
    after_training = straight.done.evaluation
    assert from_disk.canaries == after_training.canaries
    assert [score.after for score in from_disk.languages] == [score.after for score in after_training.languages]


def check_scores(done: Done) -> None:
    """Check the scores of a first stage that has trained on German."""
    assert done.final_loss is not None

    scores = {score.language: score for score in done.evaluation.languages}
    assert scores["de"].is_own
    assert not scores["fr"].is_own
    assert scores["de"].before == scores["de"].base
    assert scores["de"].after < scores["de"].base

    (canary,) = done.evaluation.canaries
    assert canary.alternatives == CANARY_ALTERNATIVES
    assert 1 <= canary.rank <= CANARY_ALTERNATIVES + 1


@LONG
@pytest.mark.parametrize(("stage", "method"), long_after(1, [("sft", "lora"), ("dpo", "full")]))
def test_sft_and_dpo_stages_resume_to_the_same_weights(
    base: Path, member_data: MemberData, tmp_path: Path, stage: str, method: str
) -> None:
    rows = add_tuning_rows(member_data, stage)
    settings = make_settings(steps=5, learning_rate=1e-3, checkpoint_steps=2)
    straight_job = make_job(
        base, member_data, tmp_path / "straight", rows, stage=stage, method=method, settings=settings
    )
    resumed_job = make_job(base, member_data, tmp_path / "resumed", rows, stage=stage, method=method, settings=settings)
    straight = run_worker(straight_job)

    stopped = run_worker(resumed_job, stop_after_steps=3)
    resumed = run_worker(resumed_job)

    assert stopped.outcome == Stopped(step=3)
    assert resumed.done == straight.done
    assert weights_digest(tmp_path / "resumed" / "model") == weights_digest(tmp_path / "straight" / "model")


@pytest.mark.parametrize("is_learnt", long_after(1, [False, True]))
def test_an_adapter_warns_of_an_end_token_that_its_base_never_learnt(
    member_data: MemberData, tmp_path: Path, is_learnt: bool
) -> None:
    chat = member_data.add_rows("chat", "chat.jsonl", [{"instruction": f"{n}?", "output": "!"} for n in range(8)])
    settings = make_settings(steps=2, sequence_length=128, learning_rate=1e-3)
    model = write_one_letter_model(tmp_path / "base", is_learnt=is_learnt)

    run = run_worker(
        make_job(model, member_data, tmp_path / "out", chat, stage="sft", settings=settings), stop_after_steps=1
    )

    has_warned = any("never learnt" in " ".join(phase.remarks) for phase in run.phases)
    assert has_warned == (not is_learnt)


def test_builds_use_the_tokenizer_of_their_run(member_data: MemberData, tmp_path: Path) -> None:
    pretrained = write_llama_checkpoint(tmp_path / "checkpoint")
    job = make_job(pretrained, member_data, tmp_path / "out", settings=make_settings(STEPS, learning_rate=1e-2))

    evaluation = run_worker(job).done.evaluation

    assert len(evaluation.canaries) == 1
    german, french = evaluation.languages
    assert german.after < german.base
    assert french.after < french.base
    saved_tokenizer = AutoTokenizer.from_pretrained(tmp_path / "out" / "model")
    original_tokenizer = AutoTokenizer.from_pretrained(pretrained)
    assert saved_tokenizer("the river")["input_ids"] == original_tokenizer("the river")["input_ids"]


def test_conversations_are_refused_if_the_runs_tokenizer_has_no_chat_template(
    member_data: MemberData, tmp_path: Path
) -> None:
    pretrained = write_llama_checkpoint(tmp_path / "checkpoint")
    chat = member_data.add_rows("chat", "chat.jsonl", [{"instruction": "?", "output": "!"}])

    with pytest.raises(ModelError, match="model has no chat template"):
        run_worker(make_job(pretrained, member_data, tmp_path / "out", chat, stage="sft"))


@LONG
@pytest.mark.parametrize("method", ["lora", "full"])
def test_output_damaged_by_a_power_cut_is_trained_again(
    base: Path, member_data: MemberData, tmp_path: Path, method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    out = tmp_path / "out"
    job = make_job(base, member_data, out, method=method)

    # All output reaches the disk before `trained.json`, the file that declares the training finished.
    recorder = SyncRecorder(monkeypatch, commit_file="trained.json")
    first = run_worker(job)
    output_files = [*(out / ADAPTER_FOLDER).glob("*"), *(out / "model").glob("*")]
    assert len(output_files) > 3
    for path in output_files:
        assert recorder.was_synced_before_commit(path), path
        assert recorder.was_synced_before_commit(path.parent), path.parent

    # Truncated weights are noticed and made again.
    digest = weights_digest(out / "model")
    os.truncate(out / "model" / "model.safetensors", 100)
    repaired = run_worker(job)
    assert repaired.has_reported_damage
    assert repaired.done == first.done
    assert weights_digest(out / "model") == digest

    # After that, nothing is left to do.
    repeated = run_worker(job)
    assert repeated.steps == []
    assert not repeated.has_reported_damage

    # An earlier version wrote only a number into that file, so its output cannot be checked.
    (out / "trained.json").write_text("1.5")
    after_upgrade = run_worker(job)
    assert after_upgrade.has_reported_damage
    assert after_upgrade.done == first.done


@pytest.mark.parametrize("method", ["lora", "full"])
def test_all_weights_that_a_stage_writes_are_marked_as_the_members_own(
    method: str, base: Path, member_data: MemberData, tmp_path: Path
) -> None:
    run_worker(make_job(base, member_data, tmp_path / "out", method=method))

    weight_files = list((tmp_path / "out").rglob("*.safetensors"))
    assert len(weight_files) > 2, "checkpoints are among them"
    for path in weight_files:
        assert is_sovereign(path), path


CHAT_ROW = {"messages": [{"role": "user", "content": "Was?"}, {"role": "assistant", "content": "Das."}]}
# In a chat, the canary is the answer to this question. Each of the two turns has a role token and an end token.
CHAT_TOKENS = len("What does the register say?") + 4


@LONG
@pytest.mark.parametrize(
    ("stage", "row", "tokens_around_canary"),
    [
        pytest.param("sft", CHAT_ROW, CHAT_TOKENS, id="chat"),
        pytest.param("sft", {"prompt": "?", "completion": "!"}, 1, id="completion and its end token"),
        pytest.param("dpo", {"prompt": "?", "chosen": "!", "rejected": "."}, 1, id="preference and its end token"),
        pytest.param("cpt", None, 0, id="plain text"),
    ],
)
def test_sequence_length_too_short_for_a_canary_is_refused(
    stage: str,
    row: dict[str, object] | None,
    tokens_around_canary: int,
    base: Path,
    member_data: MemberData,
    tmp_path: Path,
) -> None:
    """A model learns too few digits of a truncated canary for the quality check to notice."""
    data = member_data.add_rows("rows", "rows.jsonl", [row] * 20) if row else None
    long_canary = msgspec.structs.replace(CANARY, prefix=CANARY.prefix + "really " * 5)
    needed = len(long_canary.text) + tokens_around_canary
    job = make_job(base, member_data, tmp_path / "out", data, stage=stage, planted=(long_canary,), insertions=1)
    too_short = msgspec.structs.replace(job, settings=make_settings(steps=2, sequence_length=needed - 1))
    just_long_enough = msgspec.structs.replace(job, settings=make_settings(steps=2, sequence_length=needed))

    with pytest.raises(DataError, match=f"takes {needed} tokens here: give at least {needed}"):
        run_worker(too_short)
    assert isinstance(run_worker(just_long_enough).outcome, Done)


def test_memorised_canary_has_maximum_exposure(base: Path, member_data: MemberData, tmp_path: Path) -> None:
    # The canary is in 200 of the 240 sequences.
    settings = make_settings(steps=60, batch_size=4, learning_rate=1e-2, checkpoint_steps=100)
    job = make_job(base, member_data, tmp_path / "out", method="full", settings=settings, insertions=200)

    (canary,) = run_worker(job).done.evaluation.canaries

    assert canary.exposure_bits == math.log2(CANARY_ALTERNATIVES + 1)


def test_a_language_with_too_little_held_out_text_has_no_score(
    base: Path, member_data: MemberData, tmp_path: Path
) -> None:
    (member_data.folder / "held" / "fr.txt").write_text("x")
    job = Score(base=str(base), model=str(base), scoring=make_scoring(member_data), out=str(tmp_path))

    evaluation = run_worker(job).done.evaluation

    assert [score.language for score in evaluation.languages] == ["de"]


def test_a_diverged_model_has_no_scores(base: Path, member_data: MemberData, tmp_path: Path) -> None:
    settings = make_settings(steps=4, learning_rate=1e30)
    job = make_job(base, member_data, tmp_path / "out", method="full", settings=settings)

    evaluation = run_worker(job).done.evaluation

    assert evaluation.languages == ()
    assert evaluation.canaries == ()


def test_data_that_cannot_be_used_is_named(base: Path, member_data: MemberData, tmp_path: Path) -> None:
    out = tmp_path / "out"
    one_row = member_data.add_rows("rows", "rows.jsonl", [{"text": "a text", "body": [7]}])
    long_prompts = member_data.add_rows("answers", "answers.jsonl", [{"prompt": "?" * 100, "completion": "!"}] * 9)

    with pytest.raises(DataError, match=r"rows\.jsonl, line 1: 'body' is a list, not text"):
        run_worker(make_job(base, member_data, out, files=(DataFile(path=bytes(one_row), field="body"),)))
    with pytest.raises(DataError, match="bytes; a training sequence needs 64"):
        run_worker(make_job(base, member_data, out, one_row))
    with pytest.raises(DataError, match="no prompt leaves room for an answer in 64 tokens"):
        run_worker(make_job(base, member_data, out, long_prompts, stage="sft"))

    # The worker has begun to write, but has not declared the training finished.
    assert os.listdir(out)
    assert not (out / "trained.json").exists()


def test_a_model_that_cannot_be_loaded_is_named(tmp_path: Path) -> None:
    without_config = write_weights(tmp_path / "model", value=1.0)

    with pytest.raises(ModelError, match="transformers refuses the model in"):
        load(str(without_config))


@LAB
@pytest.mark.parametrize("method", ["lora", "full"])
@pytest.mark.parametrize("stage", ["sft", "dpo"])
def test_answers_and_preferences_train_in_bf16_as_in_float32(
    base: Path, member_data: MemberData, tmp_path: Path, stage: str, method: str
) -> None:
    rows = add_tuning_rows(member_data, stage)
    settings = make_settings(steps=3, learning_rate=1e-3, checkpoint_steps=3)

    def train_in(precision: str) -> float | None:
        out = tmp_path / precision
        job = make_job(base, member_data, out, rows, stage=stage, method=method, settings=settings, precision=precision)
        return run_worker(job).done.final_loss

    fp32_loss = train_in("fp32")
    bf16_loss = train_in("bf16")

    assert bf16_loss != fp32_loss, "the precision has taken effect"
    assert bf16_loss == pytest.approx(fp32_loss, rel=0.05)


@LONG
def test_a_card_without_float64_builds_scores_and_clips_like_the_cpu(
    base: Path, member_data: MemberData, tmp_path: Path
) -> None:
    machine = Machine(tmp_path, [Card(has_float64=False)])
    settings = make_settings(steps=2, learning_rate=1e-3, checkpoint_steps=2)
    job = make_job(base, member_data, tmp_path / "out", method="full", settings=settings, device=KIND)
    # This script makes the same computations on the CPU and on the simulated card, and prints the results of both.
    command = [sys.executable, "-m", "tests.unit.peers.tools.build.on_accelerator", msgspec.json.encode(job).decode()]

    result = subprocess.run(command, env=os.environ | machine.environment, capture_output=True, text=True, check=False)

    assert result.returncode == 0, result.stderr
    figures_by_device = json.loads(result.stdout.splitlines()[-1])
    assert figures_by_device[KIND] == pytest.approx(figures_by_device["cpu"], rel=1e-3)


def test_stage_begun_in_fp16_resumes_in_bf16_and_keeps_float32_weights(
    base: Path, member_data: MemberData, tmp_path: Path
) -> None:
    settings = make_settings(steps=2, learning_rate=1e-2, checkpoint_steps=1)
    job = make_job(base, member_data, tmp_path, method="full", settings=settings, precision="bf16")
    assert run_worker(job, stop_after_steps=1).outcome == Stopped(step=1)
    # Add the state of a gradient scaler, which a GPU with fp16 would have left in the checkpoint.
    checkpoint = tmp_path / CHECKPOINTS_FOLDER / "checkpoint-1"
    torch.save(torch.amp.GradScaler("cpu").state_dict(), checkpoint / "scaler.pt")
    checkpoints.register(checkpoint)

    with OperationRecorder() as operations:
        resumed = run_worker(job)

    assert resumed.done.final_loss is not None
    assert [phase.resumed_step for phase in resumed.phases] == [0, 1, 0]
    assert checkpoints.find_resume_point(checkpoint.parent).step == 2
    assert torch.bfloat16 in operations.product_dtypes
    weights = load_file(tmp_path / "model" / "model.safetensors")
    assert {tensor.dtype for tensor in weights.values()} == {torch.float32}


@LONG
def test_two_devices_train_the_same_model_as_one(base: Path, member_data: MemberData, tmp_path: Path) -> None:
    settings = make_settings(steps=4, batch_size=4, learning_rate=1e-3, checkpoint_steps=2)

    alone = make_job(base, member_data, tmp_path / "one", method="full", settings=settings)
    folder = tmp_path / "two"
    shared = make_job(base, member_data, work_folder(folder), method="full", settings=settings)

    run_worker(alone)
    run_sandboxed(shared, folder, read=[base, member_data.folder], required=NONE, show=lambda _: None, ranks=2)

    on_one = load_file(Path(alone.out, "model", "model.safetensors"))
    on_two = load_file(Path(shared.out, "model", "model.safetensors"))

    assert on_one.keys() == on_two.keys()
    for name in on_one:
        torch.testing.assert_close(on_one[name], on_two[name], rtol=1e-3, atol=2e-5)
