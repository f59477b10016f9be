"""Tapestry gives conversations the same tokens and targets as TRL, Hugging Face's library for fine-tuning.

*Targets* are the tokens that a model learns to predict. TRL ships the chat templates of many models, and replaces some
of them for training. `trl_targets.json` records the results of TRL 1.16 with those, which peers must keep.
"""

import json
from pathlib import Path
from typing import Any

import pytest
from jinja2 import TemplateError
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM

from peers.data.chat import Tokens
from swarm.errors import ModelError
from tests.long import LONG, lab_after
from tests.unit.peers.data.chat_encoder import CHATML_WITH_GENERATION_TAGS, ChatEncoder
from tests.unit.peers.data.trl_targets import (
    IMAGE_TEMPLATES,
    PLAIN_ROWS,
    TARGETS_FILE,
    TEMPLATE_NAMES,
    TOOL_ROWS,
    TWO_EXCHANGES,
    rows_for,
    summarise,
    write_trl_tokenizer,
)
from tests.unit.peers.models.chat_tokenizers import CHATML, write_chat_tokenizer

pytestmark = LONG
RECORDED_TARGETS = json.loads(TARGETS_FILE.read_text())
UNRECORDED_TEMPLATES = ["llama3_1", *sorted(set(TEMPLATE_NAMES) - {"llama3_1", *RECORDED_TARGETS})]
"""The templates that TRL does not replace. CI tests only the first of them."""

COMPLETIONS_AS_TURNS = [
    {"prompt": TWO_EXCHANGES[:1], "completion": TWO_EXCHANGES[1:2]},
    {"prompt": TWO_EXCHANGES[:3], "completion": TWO_EXCHANGES[3:]},
]
COMPLETIONS_AS_TEXT = [{"prompt": "the ans", "completion": text} for text in ("wer is", " here", "!<|endoftext|>")]


@pytest.mark.parametrize("name", RECORDED_TARGETS)
def test_tokens_and_targets_are_exactly_those_of_trl_1_16(tmp_path: Path, name: str) -> None:
    encoder = ChatEncoder(write_trl_tokenizer(name, tmp_path))
    tokenizer = AutoTokenizer.from_pretrained(tmp_path)

    for row, expected in zip(rows_for(name), RECORDED_TARGETS[name], strict=True):
        tokens = encoder.encode(row)

        if tokens is None:
            assert expected is None, row
        else:
            assert summarise(tokens.ids, tokens.is_target, tokenizer) == expected, row


def is_refused(row: dict[str, Any], tokenizer: Any) -> bool:
    """Return whether the template raises an error on this conversation when transformers renders it."""
    try:
        tokenizer.apply_chat_template(row["messages"], tools=row.get("tools"), tokenize=False)
    except TemplateError:
        return True
    except TypeError:
        # This template wants a call's arguments as a JSON string, which Tapestry then gives it.
        return False
    return False


@pytest.mark.parametrize("name", lab_after(1, UNRECORDED_TEMPLATES))
def test_other_known_templates_target_answers_but_never_questions(tmp_path: Path, name: str) -> None:
    encoder = ChatEncoder(write_trl_tokenizer(name, tmp_path))
    simplest_row = PLAIN_ROWS[0]
    if name in IMAGE_TEMPLATES:
        with pytest.raises(ModelError, match=r"leaves answers in plain text out|fails on a question"):
            encoder.encode(simplest_row)
        return

    tokenizer: Any = AutoTokenizer.from_pretrained(tmp_path)
    assert not is_refused(simplest_row, tokenizer)
    for row in PLAIN_ROWS + TOOL_ROWS:
        drops_calls = row in TOOL_ROWS and "tool_calls" not in tokenizer.chat_template
        if drops_calls or is_refused(row, tokenizer):
            assert encoder.encode(row) is None, row
            continue
        # In the sample rows, every answer contains "ANSWER" and every other turn "QUESTION".
        learnt_text = "".join(encoder.target_texts(row))
        assert "QUESTION" not in learnt_text, row
        assert learnt_text.count("ANSWER") == str(row).count("ANSWER"), row


def encode_with_trl(rows: list[Any], folder: Path, settings: dict[str, Any]) -> list[Tokens]:
    """Return the tokens and targets that TRL's trainer prepares with the tokenizer in `folder`."""
    from datasets import Dataset
    from trl.trainer.sft_config import SFTConfig
    from trl.trainer.sft_trainer import SFTTrainer

    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    trainer: Any = SFTTrainer(
        model=LlamaForCausalLM(LlamaConfig(vocab_size=400, **sizes)),
        args=SFTConfig(
            str(folder / "out"), use_cpu=True, bf16=False, report_to="none", gradient_checkpointing=False, **settings
        ),
        train_dataset=Dataset.from_list(rows),
        processing_class=AutoTokenizer.from_pretrained(folder),
    )

    encoded = []
    for example in trainer.train_dataset:
        is_target = [label >= 0 for label in example["labels"]]  # all other tokens have the label -100
        encoded.append(Tokens(example["input_ids"], is_target))
    return encoded


@pytest.mark.parametrize(
    ("template", "rows", "settings"),
    [
        pytest.param(CHATML_WITH_GENERATION_TAGS, PLAIN_ROWS[:3], {"assistant_only_loss": True}, id="generation tags"),
        pytest.param(CHATML, COMPLETIONS_AS_TURNS, {}, id="completions as turns"),
        pytest.param("qwen3_6", COMPLETIONS_AS_TURNS, {}, id="a template that prompts to think"),
        pytest.param("", COMPLETIONS_AS_TEXT, {}, id="no template"),
    ],
)
@pytest.mark.filterwarnings("ignore:`gradient_checkpointing` is deprecated")
def test_labels_match_those_of_trls_trainer(
    tmp_path: Path, template: str, rows: list[Any], settings: dict[str, Any]
) -> None:
    if template in TEMPLATE_NAMES:
        write_trl_tokenizer(template, tmp_path)
    else:
        write_chat_tokenizer(tmp_path, template, bos=True)
    encoder = ChatEncoder(tmp_path)

    assert [encoder.encode(row) for row in rows] == encode_with_trl(rows, tmp_path, settings)
