"""`tapestry eval` and quality votes score the answers of conversations, as `transformers` does with labels of -100."""

import math
import os
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from peers.data.gather import DataFile
from peers.models.chat_scoring import first_answers
from peers.models.reading import reading_of
from peers.training.held_out import make_vote_scorer
from swarm.diloco.ranks import ALONE
from tests.unit.peers.data.conversation_files import conversation_row, write_json_lines
from tests.unit.peers.models.chat_tokenizers import add_chat_template
from tests.unit.peers.models.checkpoints import write_llama_checkpoint
from tests.unit.peers.tools.export.adopted_run import tapestry_json

PAIRS = [("What holds the river?", "A naïve stone"), ("And the loom?", "Old thread"), ("Who?", "The stone")]


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return add_chat_template(write_llama_checkpoint(tmp_path_factory.mktemp("chat") / "model"))


@pytest.fixture
def text(tmp_path: Path) -> Path:
    return write_json_lines(
        tmp_path / "text/a.jsonl", [conversation_row("no answer"), *(conversation_row(*pair) for pair in PAIRS)]
    )


def by_transformers(folder: Path) -> tuple[float, int]:
    """The nats of all answers with the token that ends them, and the number of those tokens."""
    tokenizer: Any = AutoTokenizer.from_pretrained(folder)
    model: Any = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    nats = 0.0
    count = 0
    for question, answer in PAIRS:
        prompt = tokenizer.apply_chat_template(conversation_row(question)["messages"], add_generation_prompt=True)[
            "input_ids"
        ]
        ids = [*tokenizer.encode(answer, add_special_tokens=False), tokenizer.eos_token_id]
        loss = model(torch.tensor([prompt + ids]), labels=torch.tensor([[-100] * len(prompt) + ids])).loss
        nats = nats + loss.item() * len(ids)
        count = count + len(ids)
    return nats, count


def test_eval_scores_the_answers(model: Path, text: Path) -> None:
    nats, count = by_transformers(model)
    found = tapestry_json("eval", model, "--text", text)
    assert (found["tokens"], found["conversations"], found["truncated"]) == (count, len(PAIRS), False)
    assert found["loss"] == pytest.approx(nats / count, abs=1e-5)
    assert found["bytes"] == sum(len(answer.encode()) for _, answer in PAIRS)
    assert any("have no answer: 1" in warning for warning in found["warnings"])
    short = tapestry_json("eval", model, "--text", text, "--max-tokens", 2)
    assert (short["tokens"], short["conversations"], short["truncated"]) == (2, 1, True)


def test_votes_score_the_answers(model: Path, text: Path) -> None:
    loaded: Any = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
    reading = reading_of(model, loaded.config)
    files = [DataFile(path=os.fsencode(text / "a.jsonl"))]
    for length, pieces in ((60, range(2, 4)), (200, [1])):
        answers = first_answers(files, reading, length)
        scores = make_vote_scorer(reading, b"", length, ALONE, pytest.fail, answers)(loaded)
        bits = sum(score * each.size_bytes for score, each in zip(scores, answers, strict=True))
        assert len(scores) in pieces
        assert bits * math.log(2) == pytest.approx(by_transformers(model)[0], rel=1e-5)
    assert not first_answers(files, reading, 2)
