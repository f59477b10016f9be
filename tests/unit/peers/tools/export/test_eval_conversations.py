"""Tests that only the answers of conversations are scored, exactly as `transformers` scores them with masked labels.

Two things score a model: `tapestry eval`, and a peer that casts *quality votes* on whether the Shared Base got worse.
"""

import math
import os
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from peers.data.gather import DataFile
from peers.models.chat_scoring import first_answers
from peers.models.reading import reading_of
from peers.tools.export.held_out import HeldOut
from peers.tools.export.scoring import score_text
from peers.training.held_out import make_vote_scorer
from swarm.diloco.ranks import ALONE
from tests.unit.peers.data.conversation_files import conversation_row, write_json_lines
from tests.unit.peers.models.chat_tokenizers import add_chat_template
from tests.unit.peers.models.checkpoints import write_llama_checkpoint
from tests.unit.peers.tools.export.adopted_run import tapestry_json

QUESTIONS_AND_ANSWERS = [
    ("What holds the river?", "A naïve stone"),
    ("And the loom?", "Old thread"),
    ("Who?", "The stone"),
]
IGNORED_LABEL = -100


@pytest.fixture(scope="module")
def model_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return add_chat_template(write_llama_checkpoint(tmp_path_factory.mktemp("chat") / "model"))


@pytest.fixture
def text_folder(tmp_path: Path) -> Path:
    """A folder whose file `a.jsonl` has one conversation without an answer, and three with one."""
    rows = [conversation_row("no answer")]
    rows += [conversation_row(question, answer) for question, answer in QUESTIONS_AND_ANSWERS]
    return write_json_lines(tmp_path / "text/a.jsonl", rows)


def score_answers_with_transformers(folder: Path) -> tuple[float, int]:
    """Return the summed loss of all answers in nats, and their number of tokens. Each answer has an end token."""
    tokenizer: Any = AutoTokenizer.from_pretrained(folder)
    model: Any = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)

    total_nats = 0.0
    total_tokens = 0
    for question, answer in QUESTIONS_AND_ANSWERS:
        messages = conversation_row(question)["messages"]
        prompt_ids = tokenizer.apply_chat_template(messages, add_generation_prompt=True)["input_ids"]
        answer_ids = [*tokenizer.encode(answer, add_special_tokens=False), tokenizer.eos_token_id]
        labels = [IGNORED_LABEL] * len(prompt_ids) + answer_ids
        mean_loss = model(torch.tensor([prompt_ids + answer_ids]), labels=torch.tensor([labels])).loss.item()
        total_nats += mean_loss * len(answer_ids)
        total_tokens += len(answer_ids)
    return total_nats, total_tokens


def test_eval_scores_the_answers(model_folder: Path, text_folder: Path) -> None:
    expected_nats, expected_tokens = score_answers_with_transformers(model_folder)

    scores = tapestry_json("eval", model_folder, "--text", text_folder)

    assert scores["loss"] == pytest.approx(expected_nats / expected_tokens, abs=1e-5)
    assert scores["tokens"] == expected_tokens
    assert scores["bytes"] == sum(len(answer.encode()) for _, answer in QUESTIONS_AND_ANSWERS)
    assert scores["conversations"] == len(QUESTIONS_AND_ANSWERS)
    assert not scores["truncated"]
    assert any("have no answer: 1" in warning for warning in scores["warnings"])


def test_short_windows_share_a_forward_pass_without_changing_the_loss(model_folder: Path) -> None:
    model: Any = AutoModelForCausalLM.from_pretrained(model_folder, dtype=torch.float32)
    windows = [list(range(1, length + 1)) for length in (3, 16, 8, 2, 7, 4, 3)]
    tokens = sum(len(window) - 1 for window in windows)
    expected_nats = 0.0
    for window in windows:
        ids = torch.tensor([window])
        expected_nats += model(ids, labels=ids).loss.item() * (len(window) - 1)
    batch_shapes: list[tuple[int, ...]] = []
    model.get_input_embeddings().register_forward_pre_hook(lambda _, ids: batch_shapes.append(tuple(ids[0].shape)))
    progress: list[int] = []

    score = score_text(model, HeldOut(windows, context=16, tokens=tokens, bytes=tokens), progress.append)

    assert score.loss == pytest.approx(expected_nats / tokens, abs=1e-5)
    assert batch_shapes == [(1, 16), (2, 8), (4, 4)]
    assert progress == [0, 15, 28]


def test_eval_stops_inside_an_answer_at_its_limit(model_folder: Path, text_folder: Path) -> None:
    scores = tapestry_json("eval", model_folder, "--text", text_folder, "--max-tokens", 2)

    assert scores["tokens"] == 2
    assert scores["conversations"] == 1
    assert scores["truncated"]


@pytest.mark.parametrize(
    ("sequence_length", "possible_pieces"),
    [pytest.param(60, {2, 3}, id="in several sequences"), pytest.param(200, {1}, id="in one sequence")],
)
def test_votes_score_the_answers(
    sequence_length: int, possible_pieces: set[int], model_folder: Path, text_folder: Path
) -> None:
    model: Any = AutoModelForCausalLM.from_pretrained(model_folder, dtype=torch.float32)
    tokenization = reading_of(model_folder, model.config)
    pieces = first_answers([DataFile(path=os.fsencode(text_folder / "a.jsonl"))], tokenization, sequence_length)
    score = make_vote_scorer(
        tokenization, text=b"", window=sequence_length, ranks=ALONE, warn=pytest.fail, answers=pieces
    )

    bits_per_byte = score(model)

    assert len(bits_per_byte) in possible_pieces
    total_bits = sum(rate * piece.size_bytes for rate, piece in zip(bits_per_byte, pieces, strict=True))
    expected_nats, _ = score_answers_with_transformers(model_folder)
    assert total_bits * math.log(2) == pytest.approx(expected_nats, rel=1e-5)


def test_votes_have_nothing_to_score_if_no_answer_fits_into_a_sequence(model_folder: Path, text_folder: Path) -> None:
    tokenization = reading_of(model_folder, AutoConfig.from_pretrained(model_folder))

    assert not first_answers([DataFile(path=os.fsencode(text_folder / "a.jsonl"))], tokenization, length=2)
