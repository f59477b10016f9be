"""Tests `tapestry sample`, which generates text from an exported model or straight from a peer's state folder.

`adopted_state` is the folder of a run that began from the chat model `checkpoint`, and `exported_model` is its export.
In the run of `byte_model_state`, every byte is a token, and the context has 128 of them.
"""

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

BYTE_MODEL_CONTEXT = 128
WRONG_USAGE = 2


def test_greedy_text_is_that_of_transformers(exported_model: Path) -> None:
    tokenizer: Any = AutoTokenizer.from_pretrained(exported_model)
    model: Any = AutoModelForCausalLM.from_pretrained(exported_model, dtype=torch.float32)
    (expected_ids,) = model.generate(torch.tensor([tokenizer.encode("The river")]), do_sample=False, max_new_tokens=8)
    command = ("sample", exported_model, "The river", "--plain", "--greedy", "--max-tokens", 8)

    sample = tapestry_json(*command)

    assert sample["prompt_tokens"] + sample["tokens"] == expected_ids.tolist()
    assert tapestry(*command).startswith("The river")


def test_a_state_folder_chats_with_the_settings_of_its_model(adopted_state: Path, checkpoint: Path) -> None:
    command = ("sample", adopted_state, "Why?", "--max-tokens", 8)

    sample = tapestry_json(*command, "--seed", 1)

    # The model's generation settings ask for random sampling, and its template frames the question.
    assert not sample["greedy"]
    assert tapestry_json(*command, "--seed", 1) == sample
    assert tapestry_json(*command, "--seed", 2)["tokens"] != sample["tokens"]
    tokenizer: Any = AutoTokenizer.from_pretrained(checkpoint)
    assert tokenizer.decode(sample["prompt_tokens"]) == "Q: Why? A:"


@pytest.mark.parametrize(
    ("settings", "mode", "is_greedy"),
    [
        pytest.param({}, "--plain", False, id="text without settings"),
        pytest.param({}, "--chat", True, id="chat without settings"),
        pytest.param({"do_sample": False}, "--plain", True, id="greedy settings"),
        pytest.param({"num_beams": 2}, "--plain", True, id="beam search"),
    ],
)
def test_text_is_sampled_unless_the_model_says_how_to_decode(
    checkpoint: Path, tmp_path: Path, settings: dict[str, Any], mode: str, is_greedy: bool
) -> None:
    folder = shutil.copytree(checkpoint, tmp_path / "model")
    (folder / "generation_config.json").write_text(json.dumps(settings))

    sample = tapestry_json("sample", folder, "The river", mode, "--max-tokens", 2)

    assert sample["greedy"] == is_greedy


def test_byte_tokens_continue_up_to_the_context(byte_model_state: Path) -> None:
    prompt = "ü" * 60
    prompt_bytes = list(prompt.encode())

    sample = tapestry_json("sample", byte_model_state, prompt, "--greedy")

    assert sample["prompt_tokens"] == prompt_bytes
    assert len(sample["tokens"]) == BYTE_MODEL_CONTEXT - len(prompt_bytes)
    assert not sample["chat"]


def test_an_escape_character_does_not_reach_the_terminal(byte_model_state: Path) -> None:
    assert "\x1b" not in tapestry("sample", byte_model_state, "\x1b", "--max-tokens", 2)


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ([""], "the prompt is empty"),
        (["a" * BYTE_MODEL_CONTEXT], "shorten it"),
        (["\udcfc"], "not UTF-8"),  # This is how Python passes on a Latin-1 "ü" from the command line.
        (["a", "--greedy", "--temperature", "1"], "leave it or --temperature out"),
        (["a", "--temperature", "nan"], "--temperature"),
    ],
)
def test_bad_input_names_the_remedy(arguments: list[str], cause: str, byte_model_state: Path) -> None:
    assert cause in tapestry("sample", byte_model_state, *arguments, code=WRONG_USAGE)


def end_answers_with_token(folder: Path, token_id: int) -> None:
    """Make an ordinary token a special one, and let the chat template end the assistant's turns with it."""
    tokenizer_file = folder / "tokenizer.json"
    tokenizer = json.loads(tokenizer_file.read_text())
    text_by_id = {number: text for text, number in tokenizer["model"]["vocab"].items()}
    special_token = tokenizer["added_tokens"][0] | {"id": token_id, "content": text_by_id[token_id]}
    tokenizer["added_tokens"].append(special_token)
    tokenizer_file.write_text(json.dumps(tokenizer))

    template = (folder / "chat_template.jinja").read_text()
    turn_end = f"({json.dumps(text_by_id[token_id])} if m.role == 'assistant' else eos_token)"
    add_chat_template(folder, template.replace("m.content + eos_token", f"m.content + {turn_end}"))


def test_an_answer_ends_with_the_token_that_ends_its_turn(exported_model: Path, tmp_path: Path) -> None:
    """The end of a turn stops an answer even if, as in many base models, the settings name another stop token."""
    folder = add_chat_template(shutil.copytree(exported_model, tmp_path / "model"))
    tokenizer: Any = AutoTokenizer.from_pretrained(folder)
    command = ("sample", folder, "Why <|end|>?", "--greedy", "--max-tokens", 8)
    unstopped = tapestry_json(*command)
    assert len(unstopped["tokens"]) == 8
    assert unstopped["prompt_tokens"].count(tokenizer.eos_token_id) == 1, "the user's <|end|> is ordinary text"
    first_token = unstopped["tokens"][0]

    end_answers_with_token(folder, first_token)
    stopped = tapestry_json(*command)

    assert stopped["prompt_tokens"] == unstopped["prompt_tokens"]
    assert stopped["tokens"] == [first_token]
    assert stopped["text"] == ""
