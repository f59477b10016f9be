"""Tests how the built-in trainer scores exams and evaluation data sets. `test_eval_tasks.py` compares with `eval`."""

import itertools
import json
import math
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from peers.data.evaluation import EvaluationPlan
from peers.data.handover import take_remarks
from peers.data.masks import ids_of
from peers.documents.remarks import Remarks
from peers.machine.accelerator import MemoryMode
from peers.machine.trainer_memory import AdapterLayout
from peers.models.lora.adapter import add_adapter
from peers.models.lora.frozen import freeze
from peers.models.model import build
from peers.models.reading import Reading
from peers.training.evaluation_data import EvaluationData
from peers.training.evaluation_sets import MAX_EXAMPLES, SampleReader
from peers.training.frozen_weights import FrozenWeights
from peers.training.step import InnerStep, StepOptions
from swarm.charter.model import Adapter
from swarm.diloco.evaluation import Measurement
from swarm.diloco.ranks import ALONE
from swarm.errors import DataError
from tests.long import lab_after
from tests.unit.peers.training.scored_data import (
    PLAIN_PASSES,
    PROMPT_TOKENS,
    SEQUENCES,
    make_questions,
    make_scorer,
    run_exam,
    scored_data,
    write_json_lines,
)
from tests.unit.peers.training.small_trainer import CPU, PLAIN_TRAINING, SMALL_MODEL_CONFIG

BYTES = Reading(folder=None, tokenizer=None, boundary=0)


def make_step(memory_mode: MemoryMode = "float32") -> InnerStep:
    return InnerStep(build(SMALL_MODEL_CONFIG), PLAIN_TRAINING, CPU, StepOptions(memory_mode=memory_mode))


@torch.no_grad()
def plain_nats(model: Any) -> list[float]:
    """Score `SEQUENCES` one by one, from all of their logits."""
    nats: list[float] = []
    for tokens_T in SEQUENCES:
        ids_T = torch.from_numpy(ids_of(tokens_T).astype(np.int64))
        logits_TV = model(input_ids=ids_T[None]).logits[0, PROMPT_TOKENS - 1 : -1].float()
        nats.append(float(torch.nn.functional.cross_entropy(logits_TV, ids_T[PROMPT_TOKENS:], reduction="sum")))
    return nats


@pytest.mark.parametrize("memory_mode", ["float32", "lean", "streamed"])
def test_padded_batches_give_each_sequence_its_own_loss(memory_mode: MemoryMode) -> None:
    step = make_step(memory_mode)

    assert make_scorer(step).nats_of(step.model) == pytest.approx(plain_nats(step.model), rel=1e-5)


def test_model_with_an_unusual_head_is_scored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peers.models.loss.has_plain_head", lambda _: False)
    step = make_step()

    assert make_scorer(step).nats_of(step.model) == pytest.approx(plain_nats(step.model), rel=1e-5)


@pytest.mark.parametrize("form", lab_after(1, ["bf16", "nf4"]))
def test_adapter_is_scored(form: Any) -> None:
    model = build(json.dumps(json.loads(SMALL_MODEL_CONFIG) | {"hidden_size": 64, "intermediate_size": 64}))
    freeze(model)
    add_adapter(model, Adapter(rank=1, alpha=2, targets=("q_proj",)))
    frozen = FrozenWeights(model, AdapterLayout(form, "fp32", uses_checkpointing=True), CPU)
    step = InnerStep(model, PLAIN_TRAINING, CPU, StepOptions(frozen=frozen))

    assert make_scorer(step).nats_of(model) == pytest.approx(plain_nats(model), rel=1e-5)


def test_scoring_is_skipped_without_memory_and_shrinks_with_little() -> None:
    step = make_step()
    expected = plain_nats(step.model)
    send = Mock()
    scorer = make_scorer(step, send)
    max_tokens = 0

    def limit_memory(_: Any, inputs: tuple[torch.Tensor]) -> None:
        if inputs[0].numel() > max_tokens:
            raise torch.OutOfMemoryError("out of memory")

    step.model.get_input_embeddings().register_forward_pre_hook(limit_memory)

    assert scorer.nats_of(step.model) is None
    assert "the exam law gets no score while" in send.call_args.args[0].text
    max_tokens = PLAIN_TRAINING.sequence_length
    assert scorer.nats_of(step.model) == pytest.approx(expected, rel=1e-5)


def test_slow_scoring_reports_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peers.training.sequence_scoring.process_s", itertools.count(0, 60).__next__)
    step = make_step()
    send = Mock()

    make_scorer(step, send).nats_of(step.model)

    *_, progress, warning = (call.args[0].text for call in send.call_args_list)
    assert progress == "the trainer scores the exam law: 100%"
    assert "pauses training for" in warning


def test_broken_model_gets_no_accuracy(tmp_path: Path) -> None:
    model = build(SMALL_MODEL_CONFIG)
    model.get_input_embeddings().weight.data.fill_(math.nan)

    measurement = run_exam(write_json_lines(tmp_path / "a.jsonl", make_questions(2)), model, BYTES, 24)

    assert np.isnan(measurement.values).all()


def test_corrected_answer_starts_a_new_series(tmp_path: Path) -> None:
    def sample_with(answer: int) -> str:
        path = write_json_lines(tmp_path / "a.jsonl", [make_questions(1)[0] | {"answer": answer}])
        return run_exam(path, build(SMALL_MODEL_CONFIG), BYTES, 24).sample

    assert sample_with(0) != sample_with(1)


def test_unusable_exam_is_explained_only_to_its_owner_and_the_others_run(tmp_path: Path) -> None:
    too_long = write_json_lines(tmp_path / "merger.jsonl", [{"question": "?", "choices": ["a", "b" * 99], "answer": 0}])
    usable = write_json_lines(tmp_path / "usable.jsonl", make_questions(3))
    context = Mock(scratch=tmp_path, reading=BYTES, ranks=ALONE)
    context.charter.training = PLAIN_TRAINING
    context.charter.model = Mock(config_json=SMALL_MODEL_CONFIG, checkpoint_digest="")
    context.data.evaluation = EvaluationPlan(exams=(scored_data(too_long), scored_data(usable)), exam_every=5)
    optimizer = Mock()

    EvaluationData(context).add_to(optimizer, PLAIN_PASSES)

    (evaluate,), keywords = optimizer.add_evaluation.call_args
    assert keywords == {"every": 5}
    assert [len(measurement.values) for measurement in evaluate(build(SMALL_MODEL_CONFIG))] == [3]
    assert "merger.jsonl: a choice of question 1 has 100 tokens" in take_remarks(tmp_path)[-1]
    assert "merger" not in str(context.mock_calls)


def write_documents(path: Path, count: int) -> None:
    write_json_lines(path, [{"text": f"{path.stem} {number}"} for number in range(count)])


def read_sample(folder: Path) -> Measurement:
    """Read the sample of the folder's files as a new trainer does, and give each example a loss of 1 nat in all."""
    reader = SampleReader(bytes(folder), folder, BYTES, 24, Remarks())
    sample = reader.read(scored_data(*sorted(folder.glob("*.jsonl"))))
    reader.save()
    return sample.measure(np.ones(len(sample.sequences)))


def test_sample_stays_when_files_and_rows_are_added(tmp_path: Path) -> None:
    write_documents(tmp_path / "m.jsonl", 3)
    write_documents(tmp_path / "n.jsonl", 100)
    first = read_sample(tmp_path)

    for name in "amz":
        write_documents(tmp_path / f"{name}.jsonl", 50)

    assert len(first.values) == MAX_EXAMPLES
    assert read_sample(tmp_path) == first


def test_sample_is_drawn_anew_when_one_of_its_files_is_gone(tmp_path: Path) -> None:
    for name in "mn":
        write_documents(tmp_path / f"{name}.jsonl", 50)
    first = read_sample(tmp_path)

    (tmp_path / "m.jsonl").unlink()

    second = read_sample(tmp_path)
    assert second.sample != first.sample
    assert len(second.values) == MAX_EXAMPLES


def test_too_little_text_gets_a_score_once_more_is_added(tmp_path: Path) -> None:
    write_documents(tmp_path / "m.jsonl", 3)
    with pytest.raises(DataError, match="too little text"):
        read_sample(tmp_path)

    write_documents(tmp_path / "n.jsonl", 3)

    assert read_sample(tmp_path).values == [1 / len("m 0")] * 6


def test_only_the_answers_of_conversations_count(tmp_path: Path) -> None:
    turns = [{"role": "user", "content": "Well then?"}, {"role": "assistant", "content": "Yes"}]
    write_json_lines(tmp_path / "chats.jsonl", [{"messages": turns}] * 4)

    assert read_sample(tmp_path).weights == [len("Yes") + 1] * 4  # with the token that ends the turn
