"""Tokens and targets agree with the installed TRL, which a peer does not need.

Peers keep the targets of TRL 1.16, so that all releases in a run train alike. Newer TRL leaves out the generation
prompt at the beginning of an answer, and that is the only difference in targets that these tests accept.
"""

import re
from importlib.resources import files
from itertools import groupby
from pathlib import Path
from typing import Any

import pytest
from jinja2 import TemplateError
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM

from peers.data.chat import Tokens
from swarm.errors import ModelError
from tests.long import LONG, lab_after
from tests.unit.peers.data.test_chat_rows import CALL, turns
from tests.unit.peers.data.test_chat_template import MARKED, Model
from tests.unit.peers.models.chat import CHATML, chat_tokenizer

pytestmark = LONG
FOLDER = Path(str(files("trl") / "chat_templates"))
_COMMON = ("qwen3", "qwen2_5", "llama3", "gemma3", "phi3", "gptoss", "glm4moe", "deepseekv3")
_FOR_IMAGES = ("idefics3", "llava_next", "smolvlm")
"""They take no content that is one text."""
_ALL = sorted(path.stem for path in FOLDER.glob("*.jinja") if not path.stem.endswith("_training"))
_REPLACED_NAMES = """
cohere cohere2 deepseek_r1_distill deepseekv3 diffusion_gemma gemma gemma3 glm4moe gptoss lfm2 lfm2_v2 llama3
muse_glimmer nemotron_3_5_lightning nemotron_3_nano nemotron_3_super nemotron_3_ultra phi3 phi3_5 qwen2_5
qwen2_5_vl qwen3 qwen3_5_nothink qwen3_5_think qwen3_6 qwen3_8 qwen3_instruct_2507 qwen3_vl
"""
REPLACED = _REPLACED_NAMES.split()
"""The templates for text that TRL 1.16 replaces by one with generation marks."""
_TOKEN = re.compile(r"<\|\w+\|?>|<\w+\|>|<\uff5c[^\uff5c]+\uff5c>|<(?:start|end)_of_\w+>|</?(?:think|tool_\w+)>")
_DEEPSEEK_PROMPT_AFTER_TOOLS = "<\uff5ctool\u2581outputs\u2581end\uff5c>"
_PARAMETERS = {"type": "object", "properties": {"a": {"type": "integer", "description": "A number."}}}
TOOLS = [{"type": "function", "function": {"name": "add", "description": "Adds.", "parameters": _PARAMETERS}}]
_TALK = turns("QUESTION one", "\nANSWER one ", "QUESTION two\n", "ANSWER two")
_CALLED = [_TALK[0], {"role": "assistant", "content": "", "tool_calls": [CALL]}]
ROWS: list[dict[str, Any]] = [
    {"messages": _TALK[:2]},
    {"messages": _TALK},
    {"messages": [{"role": "system", "content": "QUESTION zero"}, *_TALK]},
    {"messages": [turn | {"reasoning_content": "hm"} if n % 2 else turn for n, turn in enumerate(_TALK)]},
    {"messages": turns("QUESTION", "<think>\nhm\n</think>\n\nANSWER", "QUESTION", "<think>\nso\n</think>\n\nANSWER")},
]
WITH_TOOLS = [
    {"messages": _CALLED, "tools": TOOLS},
    {"messages": [*_CALLED, {"role": "tool", "name": "add", "content": "QUESTION"}, *_TALK[1:]], "tools": TOOLS},
]


def tokenizer_for(name: str, folder: Path) -> Path:
    template = (FOLDER / f"{name}.jinja").read_text()
    tokens = sorted(set(_TOKEN.findall(template)))
    plain = [token for token in tokens if "think>" in token or "tool_" in token]
    return chat_tokenizer(folder, template, [token for token in tokens if token not in plain], plain)


@pytest.mark.parametrize("name", lab_after(len(_COMMON), dict.fromkeys([*_COMMON, *REPLACED])))
def test_templates_that_trl_replaces(tmp_path: Path, name: str) -> None:
    from trl.chat_template_utils import get_training_chat_template

    model = Model(tokenizer_for(name, tmp_path))
    tokenizer: Any = AutoTokenizer.from_pretrained(tmp_path)
    training = get_training_chat_template(tokenizer)
    # With R1's template TRL drops a call whose content is empty, and Tapestry keeps it.
    has_tools = "tool_calls" in tokenizer.chat_template and name != "deepseek_r1_distill"
    for row in ROWS + WITH_TOOLS * has_tools:
        if name == "deepseekv3" and row is ROWS[4]:
            continue  # Tapestry drops the reasoning, as the model's own template does, and newer TRL keeps it
        how = {"tools": row.get("tools"), "chat_template": training, "return_assistant_tokens_mask": True}
        try:
            wanted = tokenizer.apply_chat_template(row["messages"], **how)
        except TemplateError:
            assert row is ROWS[2] and model.encode(row) is None
        else:
            assert_same_but_for_prompts(model.encode(row), wanted, tokenizer)


def assert_same_but_for_prompts(ours: Tokens, theirs: Any, tokenizer: Any) -> None:
    """Assert equal tokens and targets, except that ours may include the generation prompt before an answer."""
    assert ours.ids == theirs["input_ids"]
    question = _TALK[:1]
    asked = tokenizer.apply_chat_template(question, tokenize=False)
    prompt = tokenizer.apply_chat_template(question, tokenize=False, add_generation_prompt=True).removeprefix(asked)
    marked = zip(ours.ids, ours.is_target, theirs["assistant_masks"], strict=True)
    for (is_ours, is_theirs), run in groupby(marked, key=lambda token: (token[1], bool(token[2]))):
        text = tokenizer.decode([token[0] for token in run])
        assert is_ours or not is_theirs, f"{text!r} is not learnt"
        if is_ours and not is_theirs:
            assert text in prompt or text == _DEEPSEEK_PROMPT_AFTER_TOOLS, f"{text!r} is learnt"


@pytest.mark.parametrize("name", lab_after(1, sorted(set(_ALL) - {*REPLACED}, key=lambda name: name != "llama3_1")))
def test_other_known_templates_get_their_answers_and_no_question(tmp_path: Path, name: str) -> None:
    model = Model(tokenizer_for(name, tmp_path))
    if name in _FOR_IMAGES:
        with pytest.raises(ModelError, match=r"leaves answers in plain text out|fails on a question"):
            model.encode(ROWS[0])
        return
    for row in ROWS + WITH_TOOLS:
        if row in WITH_TOOLS and "tool_calls" not in (tmp_path / "chat_template.jinja").read_text():
            assert model.encode(row) is None
            continue
        learnt = "".join(model.targets(row))
        assert "QUESTION" not in learnt and learnt.count("ANSWER") == str(row).count("ANSWER"), row


@pytest.mark.parametrize(
    ("template", "rows", "settings"),
    [
        (MARKED, ROWS[:3], {"assistant_only_loss": True}),
        (CHATML, [{"prompt": _TALK[:n], "completion": _TALK[n : n + 1]} for n in (1, 3)], {}),
        ("qwen3_6", [{"prompt": _TALK[:n], "completion": _TALK[n : n + 1]} for n in (1, 3)], {}),
        ("", [{"prompt": "the ans", "completion": text} for text in ("wer is", " here", "!<|endoftext|>")], {}),
    ],
    ids=["marks", "lists", "lists that think", "texts"],
)
@pytest.mark.filterwarnings("ignore:`gradient_checkpointing` is deprecated")
def test_the_labels_of_trls_trainer(tmp_path: Path, template: str, rows: list[Any], settings: dict[str, Any]) -> None:
    from datasets import Dataset
    from trl.trainer.sft_config import SFTConfig
    from trl.trainer.sft_trainer import SFTTrainer

    folder = tokenizer_for(template, tmp_path) if template in _ALL else chat_tokenizer(tmp_path, template, bos=True)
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
