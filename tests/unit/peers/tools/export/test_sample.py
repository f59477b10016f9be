"""`tapestry sample` writes what plain transformers writes."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from tests.command_line import tapestry
from tests.unit.peers.models.chat_tokenizers import add_chat_template
from tests.unit.peers.tools.export.adopted_run import tapestry_json


def test_greedy_text_is_that_of_transformers(exported: Path) -> None:
    tokenizer: Any = AutoTokenizer.from_pretrained(exported)
    model: Any = AutoModelForCausalLM.from_pretrained(exported, dtype=torch.float32)
    wanted = model.generate(torch.tensor([tokenizer.encode("The river")]), do_sample=False, max_new_tokens=8)[0]
    argv = ("sample", exported, "The river", "--plain", "--greedy", "--max-tokens", 8)
    made = tapestry_json(*argv)
    assert made["prompt_tokens"] + made["tokens"] == wanted.tolist()
    assert tapestry(*argv).startswith("The river")


def test_a_state_folder_chats_with_the_settings_of_its_model(adopted: Path, checkpoint: Path) -> None:
    one, again, other = (
        tapestry_json("sample", adopted, "Why?", "--max-tokens", 8, "--seed", seed) for seed in (1, 1, 2)
    )
    assert one == again
    assert one["tokens"] != other["tokens"]
    assert not one["greedy"]
    tokenizer: Any = AutoTokenizer.from_pretrained(checkpoint)
    assert tokenizer.decode(one["prompt_tokens"]) == "Q: Why? A:"


def test_byte_tokens_continue_up_to_the_context(of_bytes: Path) -> None:
    made = tapestry_json("sample", of_bytes, "ü" * 60)
    assert made["prompt_tokens"] == list("ü".encode()) * 60
    assert len(made["tokens"]) == 8
    assert not made["chat"]
    assert "\x1b" not in tapestry("sample", of_bytes, "\x1b", "--max-tokens", 2)


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        ([""], "the prompt is empty"),
        (["a" * 128], "shorten it"),
        (["\udcfc"], "not UTF-8"),
        (["a", "--greedy", "--temperature", "1"], "leave it or --temperature out"),
        (["a", "--temperature", "nan"], "--temperature"),
    ],
)
def test_bad_input_names_the_remedy(words: list[str], cause: str, of_bytes: Path) -> None:
    assert cause in tapestry("sample", of_bytes, *words, code=2)


def test_an_answer_ends_with_the_token_that_ends_its_turn(exported: Path, tmp_path: Path) -> None:
    """A base model's settings name a different stop token. Here, the first token that it writes ends the turn."""
    folder = add_chat_template(shutil.copytree(exported, tmp_path / "model"))
    argv = ("sample", folder, "Why <|end|>?", "--greedy", "--max-tokens", 8)
    before = tapestry_json(*argv)
    tokenizer: Any = AutoTokenizer.from_pretrained(folder)
    assert before["prompt_tokens"].count(tokenizer.eos_token_id) == 1
    assert len(before["tokens"]) == 8
    saved = json.loads((folder / "tokenizer.json").read_text())
    first = before["tokens"][0]
    vocabulary = saved["model"]["vocab"]
    end = {**saved["added_tokens"][0], "id": first, "content": next(t for t in vocabulary if vocabulary[t] == first)}
    (folder / "tokenizer.json").write_text(json.dumps(saved | {"added_tokens": [*saved["added_tokens"], end]}))
    asked = (folder / "chat_template.jinja").read_text()
    closing = f"m.content + ({json.dumps(end['content'])} if m.role == 'assistant' else eos_token)"
    add_chat_template(folder, asked.replace("m.content + eos_token", closing))
    after = tapestry_json(*argv)
    assert after["prompt_tokens"] == before["prompt_tokens"]
    assert after["tokens"] == [first]
    assert after["text"] == ""
