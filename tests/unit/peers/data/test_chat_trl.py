"""Tokens and targets agree with those of TRL, which a peer does not need."""

import json
from pathlib import Path
from typing import Any

import pytest
from jinja2 import TemplateError
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM

from peers.data.chat import Tokens
from swarm.errors import ModelError
from tests.long import LONG, lab_after
from tests.unit.peers.data.chat_encoder import MARKED, Model
from tests.unit.peers.data.trl_targets import (
    FOR_IMAGES,
    ROWS,
    TALK,
    TARGETS_FILE,
    TEMPLATES,
    WITH_TOOLS,
    rows_for,
    summarise,
    tokenizer_for,
)
from tests.unit.peers.models.chat_tokenizers import CHATML, write_chat_tokenizer

pytestmark = LONG
TRL_TARGETS = json.loads(TARGETS_FILE.read_text())
OTHER_TEMPLATES = ["llama3_1", *sorted(set(TEMPLATES) - {"llama3_1", *TRL_TARGETS})]


@pytest.mark.parametrize("name", TRL_TARGETS)
def test_tokens_and_targets_are_exactly_those_of_trl_1_16(tmp_path: Path, name: str) -> None:
    model = Model(tokenizer_for(name, tmp_path))
    tokenizer = AutoTokenizer.from_pretrained(tmp_path)
    for row, expected in zip(rows_for(name), TRL_TARGETS[name], strict=True):
        tokens = model.encode(row)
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


@pytest.mark.parametrize("name", lab_after(1, OTHER_TEMPLATES))
def test_other_known_templates_target_answers_but_never_questions(tmp_path: Path, name: str) -> None:
    model = Model(tokenizer_for(name, tmp_path))
    if name in FOR_IMAGES:
        with pytest.raises(ModelError, match=r"leaves answers in plain text out|fails on a question"):
            model.encode(ROWS[0])
        return

    tokenizer: Any = AutoTokenizer.from_pretrained(tmp_path)
    assert not is_refused(ROWS[0], tokenizer)
    for row in ROWS + WITH_TOOLS:
        drops_calls = row in WITH_TOOLS and "tool_calls" not in tokenizer.chat_template
        if drops_calls or is_refused(row, tokenizer):
            assert model.encode(row) is None, row
            continue
        learnt = "".join(model.targets(row))
        assert "QUESTION" not in learnt, row
        assert learnt.count("ANSWER") == str(row).count("ANSWER"), row


@pytest.mark.parametrize(
    ("template", "rows", "settings"),
    [
        (MARKED, ROWS[:3], {"assistant_only_loss": True}),
        (CHATML, [{"prompt": TALK[:n], "completion": TALK[n : n + 1]} for n in (1, 3)], {}),
        ("qwen3_6", [{"prompt": TALK[:n], "completion": TALK[n : n + 1]} for n in (1, 3)], {}),
        ("", [{"prompt": "the ans", "completion": text} for text in ("wer is", " here", "!<|endoftext|>")], {}),
    ],
    ids=["marks", "lists", "lists that think", "texts"],
)
@pytest.mark.filterwarnings("ignore:`gradient_checkpointing` is deprecated")
def test_labels_match_those_of_trls_trainer(
    tmp_path: Path, template: str, rows: list[Any], settings: dict[str, Any]
) -> None:
    from datasets import Dataset
    from trl.trainer.sft_config import SFTConfig
    from trl.trainer.sft_trainer import SFTTrainer

    folder = (
        tokenizer_for(template, tmp_path)
        if template in TEMPLATES
        else write_chat_tokenizer(tmp_path, template, bos=True)
    )
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    trainer: Any = SFTTrainer(
        model=LlamaForCausalLM(LlamaConfig(vocab_size=400, **sizes)),
        args=SFTConfig(
            str(tmp_path / "out"), use_cpu=True, bf16=False, report_to="none", gradient_checkpointing=False, **settings
        ),
        train_dataset=Dataset.from_list(rows),
        processing_class=AutoTokenizer.from_pretrained(folder),
    )
    wanted = [Tokens(each["input_ids"], [label >= 0 for label in each["labels"]]) for each in trainer.train_dataset]
    assert list(map(Model(folder).encode, rows)) == wanted
