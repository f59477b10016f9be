"""The build worker, run in the test's own process: training, stopping on request, resuming and scoring."""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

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
from tests.unit.peers.tools.build.inputs import MemberData
from tests.unit.peers.tools.build.manifests import write_weights
from tests.unit.peers.tools.build.sync_recorder import SyncRecorder
from tests.unit.peers.tools.export.one_letter_model import write_one_letter_model

STEPS = 8
CANARY = Canary(prefix="The file number of Nobody is ", secret="314159265358", alphabet="0123456789", suffix=".")


@pytest.fixture(scope="module")
def base(state: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("build") / "base"
    write_base(verify_base(state, None), folder)
    return folder


@pytest.mark.parametrize("gpus", [0, 1, 2, 8])
def test_a_step_takes_the_recorded_batch_on_any_number_of_gpus(
    gpus: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    arguments = TrainingArguments(output_dir=str(tmp_path), per_device_train_batch_size=6, use_cpu=True)
    monkeypatch.setattr(arguments, "_n_gpu", gpus)  # as `transformers` would count them on such a machine
    assert arguments.train_batch_size == 6 * max(1, gpus)
    assert on_one_device(arguments).train_batch_size == 6
    assert arguments.n_gpu == min(gpus, 1)


def file(path: Path) -> DataFile:
    return DataFile(path=bytes(path), field="text")


def scoring(member: MemberData) -> Scoring:
    held = member.folder / "held"
    return Scoring(
        held_out={"de": (file(held / "de.txt"),), "fr": (file(held / "fr.txt"),)},
        own=frozenset({"de"}),
        window=64,
        canaries=(CANARY,),
        alternatives=63,
    )


def job(base: Path, member: MemberData, out: Path, **changed: object) -> TrainStage:
    out.mkdir(exist_ok=True)
    fields = {
        "stage": "cpt",
        "method": "lora",
        "settings": Settings(steps=STEPS, batch_size=2, sequence_length=64, learning_rate=1e-2, checkpoint_steps=3),
        "base": str(base),
        "parent": str(base),
        "files": (file(member.folder / "notes.txt"),),
        "planted": (CANARY,),
        "insertions": 2,
        "scoring": scoring(member),
        "out": str(out),
    }
    return TrainStage(**{**fields, **changed})


def told(work: TrainStage | Score, stop: Callable[[], bool] = lambda: False) -> tuple[Done | Stopped, list[FromWorker]]:
    messages: list[FromWorker] = []
    return run_job(work, messages.append, stop), messages


@LONG
def test_stopped_and_resumed_stage_ends_with_the_same_weights(base: Path, member: MemberData, tmp_path: Path) -> None:
    whole, said = told(job(base, member, tmp_path / "whole"))
    assert isinstance(whole, Done)
    assert whole.final_loss is not None
    assert [each.what for each in said if isinstance(each, PhaseStarted)] == ["loading", "training", "scoring"]
    assert [each.step for each in said if isinstance(each, Step)] == list(range(1, STEPS + 1))
    steps = iter((False, False, False, False, True))
    stopped, _ = told(job(base, member, tmp_path / "parts"), lambda: next(steps))
    assert stopped == Stopped(step=5)
    ended, said = told(job(base, member, tmp_path / "parts"))
    assert [each.resumed_step for each in said if isinstance(each, PhaseStarted)] == [0, 5, 0]
    assert ended == whole
    adapters = [tmp_path / name / ADAPTER_FOLDER for name in ("whole", "parts")]
    assert weights_digest(adapters[0]) == weights_digest(adapters[1])
    for folder in (*adapters, tmp_path / "whole" / "model"):
        refuse_pickles(folder)
    again, said = told(job(base, member, tmp_path / "whole"))
    assert again == whole
    assert not any(isinstance(each, Step) for each in said)

    languages = {score.language: score for score in whole.evaluation.languages}
    assert languages["de"].is_own
    assert not languages["fr"].is_own
    assert languages["de"].after < languages["de"].base == languages["de"].before
    (canary,) = whole.evaluation.canaries
    assert 1 <= canary.rank <= 64
    assert canary.alternatives == 63
    as_it_lies, _ = told(
        Score(base=str(base), model=str(tmp_path / "whole" / "model"), scoring=scoring(member), out=str(tmp_path))
    )
    assert isinstance(as_it_lies, Done)
    assert as_it_lies.evaluation.canaries == whole.evaluation.canaries
    assert [score.after for score in as_it_lies.evaluation.languages] == [
        score.after for score in whole.evaluation.languages
    ]


@LONG
@pytest.mark.parametrize(("stage", "method"), long_after(1, [("sft", "lora"), ("dpo", "full")]))
def test_sft_and_dpo_stages_resume_to_the_same_weights(
    base: Path, member: MemberData, tmp_path: Path, stage: str, method: str
) -> None:
    answers = {"sft": {"completion": "Ja, gewiss."}, "dpo": {"chosen": "Ja, gewiss.", "rejected": "Nein."}}[stage]
    rows = member.add_rows("rows", "rows.jsonl", [{"prompt": f"Frage {n}: ", **answers} for n in range(20)])
    settings = Settings(steps=5, batch_size=2, sequence_length=64, learning_rate=1e-3, checkpoint_steps=2)
    more = {"stage": stage, "method": method, "files": (file(rows),), "settings": settings}
    whole, _ = told(job(base, member, tmp_path / "whole", **more))
    steps = iter((False, False, True))
    stopped, _ = told(job(base, member, tmp_path / "parts", **more), lambda: next(steps))
    assert stopped == Stopped(step=3)
    assert told(job(base, member, tmp_path / "parts", **more))[0] == whole
    assert weights_digest(tmp_path / "whole" / "model") == weights_digest(tmp_path / "parts" / "model")


@pytest.mark.parametrize("is_learnt", long_after(1, [False, True]))
def test_an_adapter_warns_of_an_end_token_that_its_base_never_learnt(
    member: MemberData, tmp_path: Path, is_learnt: bool
) -> None:
    chat = member.add_rows("chat", "chat.jsonl", [{"instruction": f"{n}?", "output": "!"} for n in range(8)])
    settings = Settings(steps=2, batch_size=2, sequence_length=128, learning_rate=1e-3)
    model = write_one_letter_model(tmp_path / "base", is_learnt=is_learnt)
    _, said = told(
        job(model, member, tmp_path / "out", stage="sft", files=(file(chat),), settings=settings), lambda: True
    )
    remarks = [remark for each in said if isinstance(each, PhaseStarted) for remark in each.remarks]
    assert any("never learnt" in remark for remark in remarks) != is_learnt


def test_builds_use_the_tokenizer_of_their_run(member: MemberData, tmp_path: Path) -> None:
    checkpoint = write_llama_checkpoint(tmp_path / "checkpoint")
    settings = Settings(steps=STEPS, batch_size=2, sequence_length=64, learning_rate=1e-2)
    work = job(checkpoint, member, tmp_path / "out", settings=settings)
    ended, _ = told(work)
    assert isinstance(ended, Done)
    assert len(ended.evaluation.canaries) == 1
    assert [score.after < score.base for score in ended.evaluation.languages] == [True, True]
    made = AutoTokenizer.from_pretrained(tmp_path / "out" / "model")
    assert made("the river")["input_ids"] == AutoTokenizer.from_pretrained(checkpoint)("the river")["input_ids"]
    chat = member.add_rows("chat", "chat.jsonl", [{"instruction": "?", "output": "!"}])
    with pytest.raises(ModelError, match="model has no chat template"):
        told(job(checkpoint, member, tmp_path / "chat", stage="sft", files=(file(chat),), settings=settings))


@LONG
@pytest.mark.parametrize("method", ["lora", "full"])
def test_output_damaged_by_a_power_cut_is_trained_again(
    base: Path, member: MemberData, tmp_path: Path, method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = SyncRecorder(monkeypatch, "trained.json")
    work = job(base, member, tmp_path / "out", method=method)
    whole, _ = told(work)
    made = [path for name in (ADAPTER_FOLDER, "model") for path in (tmp_path / "out" / name).glob("*")]
    assert len(made) > 3
    assert disk.is_synced(*made, *(path.parent for path in made))
    digest = weights_digest(tmp_path / "out" / "model")
    os.truncate(tmp_path / "out" / "model" / "model.safetensors", 100)
    again, said = told(work)
    assert again == whole
    assert weights_digest(tmp_path / "out" / "model") == digest
    assert any(each.is_damaged for each in said if isinstance(each, PhaseStarted))
    _, said = told(work)
    assert not any(isinstance(each, Step) or (isinstance(each, PhaseStarted) and each.is_damaged) for each in said)
    (tmp_path / "out" / "trained.json").write_text("1.5")  # as an earlier version has left it
    again, said = told(work)
    assert again == whole
    assert any(each.is_damaged for each in said if isinstance(each, PhaseStarted))


def test_all_weights_that_a_stage_writes_are_marked_sovereign(base: Path, member: MemberData, tmp_path: Path) -> None:
    for method in ("lora", "full"):
        told(job(base, member, tmp_path / method, method=method))
        found = list((tmp_path / method).rglob("*.safetensors"))
        assert len(found) > 2, found
        assert all(map(is_sovereign, found)), found


@LONG
def test_sequence_length_too_short_for_a_canary_is_refused(base: Path, member: MemberData, tmp_path: Path) -> None:
    """A model learns too few digits of a truncated canary for the quality check to notice."""
    turns = [{"role": "user", "content": "Was?"}, {"role": "assistant", "content": "Das."}]
    rows = {
        "chat": member.add_rows("chat", "chat.jsonl", [{"messages": turns}] * 20),
        "answers": member.add_rows("answers", "answers.jsonl", [{"prompt": "?", "completion": "!"}] * 20),
        "choices": member.add_rows("choices", "choices.jsonl", [{"prompt": "?", "chosen": "!", "rejected": "."}] * 20),
        "notes": member.folder / "notes.txt",
    }
    long = msgspec.structs.replace(CANARY, prefix=CANARY.prefix + "really " * 5)
    size = len(long.text)
    for name, stage, needed in (
        ("chat", "sft", size + len("What does the register say?") + 4),
        ("answers", "sft", size + 1),
        ("choices", "dpo", size + 1),
        ("notes", "cpt", size),
    ):
        settings = Settings(steps=2, batch_size=2, sequence_length=needed - 1)
        more = {"stage": stage, "files": (file(rows[name]),), "planted": (long,), "insertions": 1}
        with pytest.raises(DataError, match=f"takes {needed} tokens here: give at least {needed}"):
            told(job(base, member, tmp_path / name, settings=settings, **more))
        settings = msgspec.structs.replace(settings, sequence_length=needed)
        ended, _ = told(job(base, member, tmp_path / name, settings=settings, **more))
        assert isinstance(ended, Done)


def test_memorised_canary_has_maximum_exposure(base: Path, member: MemberData, tmp_path: Path) -> None:
    """Trains sixty steps on hardly anything but the canary."""
    settings = Settings(steps=60, batch_size=4, sequence_length=64, learning_rate=1e-2, checkpoint_steps=100)
    ended, _ = told(job(base, member, tmp_path / "out", method="full", settings=settings, insertions=200))
    assert isinstance(ended, Done)
    assert ended.evaluation.canaries[0].exposure_bits == 6.0


def test_non_finite_score_counts_as_missing(base: Path, member: MemberData, tmp_path: Path) -> None:
    (member.folder / "held" / "fr.txt").write_text("x")
    work = Score(base=str(base), model=str(base), scoring=scoring(member), out=str(tmp_path))
    ended, _ = told(work)
    assert isinstance(ended, Done)
    assert [score.language for score in ended.evaluation.languages] == ["de"]
    settings = Settings(steps=4, batch_size=2, sequence_length=64, learning_rate=1e30)
    diverged, _ = told(job(base, member, tmp_path / "out", method="full", settings=settings))
    assert isinstance(diverged, Done)
    assert diverged.evaluation.languages == diverged.evaluation.canaries == ()


def test_data_and_models_that_cannot_be_used_are_named(base: Path, member: MemberData, tmp_path: Path) -> None:
    rows = member.add_rows("rows", "rows.jsonl", [{"text": "a text", "body": [7]}])
    with pytest.raises(DataError, match=r"rows\.jsonl, line 1: 'body' is a list, not text"):
        told(job(base, member, tmp_path / "out", files=(DataFile(path=bytes(rows), field="body"),)))
    with pytest.raises(DataError, match="bytes; a training sequence needs 64"):
        told(job(base, member, tmp_path / "out", files=(file(rows),)))
    with pytest.raises(ModelError, match="transformers refuses the model in"):
        load(str(write_weights(tmp_path / "model", 1.0)))
    rows = member.add_rows("answers", "answers.jsonl", [{"prompt": "?" * 100, "completion": "!"}] * 9)
    with pytest.raises(DataError, match="no prompt leaves room for an answer in 64 tokens"):
        told(job(base, member, tmp_path / "out", stage="sft", files=(file(rows),)))
    assert os.listdir(tmp_path / "out")
    assert not (tmp_path / "out" / "trained.json").exists()


@LAB
@pytest.mark.parametrize("method", ["lora", "full"])
@pytest.mark.parametrize("stage", ["sft", "dpo"])
def test_answers_and_preferences_train_in_bf16_as_in_float32(
    base: Path, member: MemberData, tmp_path: Path, stage: str, method: str
) -> None:
    answers = {"sft": {"completion": "Ja, gewiss."}, "dpo": {"chosen": "Ja, gewiss.", "rejected": "Nein."}}[stage]
    rows = member.add_rows("rows", "rows.jsonl", [{"prompt": f"Frage {n}: ", **answers} for n in range(20)])
    settings = Settings(steps=3, batch_size=2, sequence_length=64, learning_rate=1e-3, checkpoint_steps=3)
    more = {"stage": stage, "method": method, "files": (file(rows),), "settings": settings}
    full, half = (told(job(base, member, tmp_path / each, precision=each, **more))[0] for each in ("fp32", "bf16"))
    assert isinstance(full, Done)
    assert isinstance(half, Done)
    assert full.final_loss != half.final_loss == pytest.approx(full.final_loss, rel=0.05)


@LONG
def test_a_card_without_float64_builds_scores_and_clips_like_the_cpu(
    base: Path, member: MemberData, tmp_path: Path
) -> None:
    machine = Machine(tmp_path, [Card(has_float64=False)])
    settings = Settings(steps=2, batch_size=2, sequence_length=64, learning_rate=1e-3, checkpoint_steps=2)
    work = job(base, member, tmp_path / "out", method="full", settings=settings, device=KIND)
    command = [sys.executable, "-m", "tests.unit.peers.tools.build.on_accelerator", msgspec.json.encode(work).decode()]
    ran = subprocess.run(command, env=os.environ | machine.environment, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
    found = json.loads(ran.stdout.splitlines()[-1])
    assert found[KIND] == pytest.approx(found["cpu"], rel=1e-3)


def test_stage_begun_in_fp16_resumes_in_bf16_and_keeps_float32_weights(
    base: Path, member: MemberData, tmp_path: Path
) -> None:
    settings = Settings(steps=2, batch_size=2, sequence_length=64, learning_rate=1e-2, checkpoint_steps=1)
    work = job(base, member, tmp_path, method="full", settings=settings, precision="bf16")
    assert told(work, lambda: True)[0] == Stopped(step=1)
    checkpoint = tmp_path / CHECKPOINTS_FOLDER / "checkpoint-1"
    torch.save(torch.amp.GradScaler("cpu").state_dict(), checkpoint / "scaler.pt")  # as a GPU with fp16 leaves it
    checkpoints.register(checkpoint)
    with OperationRecorder() as seen:
        ended, said = told(work)
    assert isinstance(ended, Done)
    assert ended.final_loss is not None
    assert [each.resumed_step for each in said if isinstance(each, PhaseStarted)] == [0, 1, 0]
    assert checkpoints.find_resume_point(checkpoint.parent).step == 2
    assert torch.bfloat16 in seen.product_dtypes
    assert {each.dtype for each in load_file(tmp_path / "model" / "model.safetensors").values()} == {torch.float32}


@LONG
def test_two_devices_train_the_same_model_as_one(base: Path, member: MemberData, tmp_path: Path) -> None:
    settings = Settings(steps=4, batch_size=4, sequence_length=64, learning_rate=1e-3, checkpoint_steps=2)
    made: list[dict[str, torch.Tensor]] = []
    for ranks in (1, 2):
        folder = tmp_path / str(ranks)
        work = job(base, member, work_folder(folder), method="full", settings=settings)
        run_sandboxed(work, folder, read=[base, member.folder], required=NONE, show=lambda told: None, ranks=ranks)
        made.append(load_file(Path(work.out, "model", "model.safetensors")))
    one, two = made
    assert one.keys() == two.keys()
    for name in one:
        torch.testing.assert_close(one[name], two[name], rtol=1e-3, atol=2e-5)
