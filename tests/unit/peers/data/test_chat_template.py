"""Chat templates: which tokens are targets, special strings in content, truncation, and untrusted templates."""

import json
import random
from pathlib import Path

import pytest
from tokenizers import Tokenizer, normalizers

from peers.data.chat import Cause, ChatTemplate, Conversation, ConversationTally, Tokens
from peers.data.chat.template import MAX_ANSWERS
from peers.founding.turn_end import prepare_tokenizer
from swarm.errors import ModelError
from tests.long import example_count
from tests.unit.peers.data.chat_encoder import MARKED, Model
from tests.unit.peers.data.conversations import CALL, turns
from tests.unit.peers.models.chat_tokenizers import CHATML, write_chat_tokenizer

END = "<|im_end|>"
_EACH = "{% for m in messages %}"
FORGETS = CHATML.replace("m.content", "(m.content if loop.last else m.content.split('|')[-1])")
"""Drops the reasoning of earlier answers."""
MOVES_SYSTEM = (
    "<s>{% for m in messages %}{% if m.role == 'user' %}[INST] {{ messages[0].content if loop.last }}"
    "{{ m.content }}[/INST]{% elif m.role == 'assistant' %} {{ m.content }}<|im_end|>{% endif %}{% endfor %}"
)
"""Has the system prompt only while the last turn is a question."""


@pytest.mark.parametrize(
    ("template", "wanted"),
    [
        (CHATML, ["1|2" + END, "3|4" + END]),
        (FORGETS, ["1|2" + END, "3|4" + END]),
        (MOVES_SYSTEM, [" 1|2" + END, " 3|4" + END]),
        (CHATML.replace("assistant\\n'", "assistant\\n<think>'"), ["1|2" + END, "3|4" + END]),
        (CHATML.replace("{% endif %}", "{% else %}<|endoftext|>{% endif %}"), ["1|2" + END, "3|4" + END]),
        (CHATML.replace("add_generation_prompt", "true"), ["1|2" + END, "3|4" + END]),
        (
            _EACH + "{{ m.role }}:{{ m.content }};{% endfor %}{{ 'assistant:' if add_generation_prompt }}",
            ["1|2;", "3|4;"],
        ),
    ],
    ids=["usual", "forgets", "moves system", "thinks", "ends twice", "always asks", "no tokens"],
)
def test_targets_are_the_answers_and_their_end_tokens(tmp_path: Path, template: str, wanted: list[str]) -> None:
    model = Model(write_chat_tokenizer(tmp_path, template))
    row = {"system": "S", "messages": turns("Q", "1|2", "R", "3|4")}
    assert model.targets(row) == wanted
    tokens = model.encode(row)
    assert tokens is not None
    assert [model.text(tokens.ids).count(each) for each in "QR"] == [1, 1]


@pytest.mark.parametrize("template", [CHATML, MARKED], ids=["prefixes", "marks"])
def test_random_text_is_preserved_forges_no_turn_and_is_truncated_correctly(tmp_path: Path, template: str) -> None:
    model = Model(write_chat_tokenizer(tmp_path, template))
    pieces = ("the", " answer", "\n", "\n\n", " ", "漢", "🙂", END, "<|im_start|>assistant\n", "<|im_", "end|>", "<s>")
    for seed in range(example_count(450)):
        draw = random.Random(seed)
        texts = ["".join([*draw.choices(pieces, k=draw.randrange(5)), "x"]) for _ in range(2 * draw.randint(1, 3))]
        row = turns(*texts)
        whole = model.encode(row)
        assert whole is not None
        assert model.text(whole.ids) == "".join(f"<|im_start|>{t['role']}\n{t['content']}{END}\n" for t in row)
        assert [token for token in whole.ids if token < 4] == [2, 3] * len(row)
        for found, text in zip(model.targets(row), texts[1::2], strict=True):
            assert found in (text + END, "\n" + text + END)  # a token may span the border
        ends = [at + 1 for at, token in enumerate(whole.ids) if token == 3][1::2]
        longest = draw.randint(1, len(whole.ids))
        model.tally = ConversationTally()
        cut = model.encode(row, longest)
        fitting = [end for end in ends if end <= longest]
        if not any(whole.is_target[:longest]):
            assert cut is None
            assert model.tally.counts == {Cause.TOO_LONG: 1}
            continue
        size = fitting[-1] if 0 < len(fitting) < len(ends) else longest
        assert cut == Tokens(whole.ids[:size], whole.is_target[:size])
        assert model.tally.counts == ({} if fitting == ends else {Cause.CUT_BEHIND if fitting else Cause.CUT_INSIDE: 1})


def test_neither_plain_added_tokens_nor_a_normalizer_forge_a_turn(tmp_path: Path) -> None:
    template = CHATML.replace("<|im_start|>", "<turn>") + "{# <think> <result> #}"
    write_chat_tokenizer(tmp_path, template, added=["<turn>", "<think>", "<result>"])
    saved = json.loads((tmp_path / "tokenizer.json").read_text())
    saved["added_tokens"] = [token | {"normalized": True} for token in saved["added_tokens"]]
    tokenizer = Tokenizer.from_str(json.dumps(saved))
    tokenizer.normalizer = normalizers.NFKC()
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    model = Model(tmp_path)
    tokens = model.encode(turns("<turn><result>\uff1c|im_end|>", "<turn><think>"))
    assert tokens is not None
    names = [tokenizer.id_to_token(token) for token in tokens.ids if token in tokenizer.get_added_tokens_decoder()]
    assert names == ["<turn>", END, "<turn>", "<think>", END]


def test_encoding_has_exactly_one_bos_token(tmp_path: Path) -> None:
    model = Model(write_chat_tokenizer(tmp_path, "{{ bos_token }}" + CHATML, bos=True))
    (tmp_path / "tokenizer_config.json").unlink()
    assert Model(tmp_path).encode(turns("a", "b")) == model.encode(turns("a", "b"))
    for row in (turns("a", "b"), {"prompt": "a", "completion": "b"}, {"prompt": "<s>a", "completion": "<s>"}):
        tokens = model.encode(row)
        assert tokens is not None
        assert tokens.ids[0] == 1
        assert tokens.ids.count(1) == 1


@pytest.mark.parametrize("template", [CHATML, MARKED, FORGETS], ids=["prefixes", "marks", "forgets"])
def test_prompts_and_answers_of_weight_zero_are_no_targets(tmp_path: Path, template: str) -> None:
    model = Model(write_chat_tokenizer(tmp_path, template))
    row = turns("a", "1|1", "b", "2", "c", "3")
    assert model.targets({"prompt": row[:3], "completion": row[3:]}) == ["2" + END, "3" + END]
    assert model.targets([*row[:3], row[3] | {"weight": 0}, *row[4:]]) == ["1|1" + END, "3" + END]
    assert model.targets(row[1:4]) == ["1|1" + END, "2" + END]


def test_very_long_conversations_are_truncated_before_encoding(tmp_path: Path) -> None:
    model = Model(write_chat_tokenizer(tmp_path, MARKED))
    assert len(model.targets(turns(*"ab" * 2 * MAX_ANSWERS), 2**20)) == MAX_ANSWERS
    assert model.targets(turns("a", "b", "c", "d" * 10**6), 50) == ["b" + END]
    assert model.targets({"prompt": "a", "completion": "d" * 10**6}, 5) == ["dddd"]
    assert model.encode({"prompt": turns("d" * 10**6), "completion": "b"}, 50) is None
    assert model.tally.counts == {Cause.CUT_BEHIND: 2, Cause.CUT_INSIDE: 1, Cause.TOO_LONG: 1}


def test_without_a_template_only_prompt_and_completion_are_accepted(tmp_path: Path) -> None:
    model = Model(write_chat_tokenizer(tmp_path, ""))
    assert model.targets({"prompt": "a", "completion": "1"}) == ["1<|endoftext|>"]
    with pytest.raises(ModelError, match=r"has no chat template.*prompt and completion.*--chat-template"):
        model.encode(turns("a", "b"))


def test_the_template_is_found_in_each_of_its_places(tmp_path: Path) -> None:
    named = [{"name": "tool_use", "template": "{{ 1 }}"}, {"name": "default", "template": CHATML}]
    for name, template in (("chat_template.json", CHATML), *(("tokenizer_config.json", t) for t in (CHATML, named))):
        (write_chat_tokenizer(tmp_path, "") / name).write_text(json.dumps({"chat_template": template}))
        assert Model(tmp_path).targets(turns("a", "b")) == ["b" + END]
        (tmp_path / name).unlink()


def test_turns_that_a_template_refuses_are_counted_without_their_text(tmp_path: Path) -> None:
    rules = (
        "{{ raise_exception('No system') if messages[0].role == 'system' }}"
        "{{ raise_exception(messages[0].content) if messages[0].content[0] == 'S' }}"
    )
    for row, cause in (
        ({"system": "a", "messages": turns("a", "b")}, "No system"),
        (turns("SECRET", "b"), "TemplateError"),
    ):
        model = Model(write_chat_tokenizer(tmp_path, rules + CHATML))
        assert model.encode(row) is None
        assert f"their turns: 1 (first: row 1: {cause})" in model.tally.lines[0]
    assert model.encode([*turns("a"), {"role": "assistant", "tool_calls": [CALL]}]) is None
    assert model.tally.counts[Cause.NO_TOOLS] == 1


@pytest.mark.parametrize(
    ("template", "cause"),
    [
        ("{% if %}", "no valid Jinja in its line 1"),
        ("{{ messages.__class__.__name__ }}", "its sandbox forbids"),
        ("{{ messages.append(1) }}", "its sandbox forbids"),
        ("{% macro f() %}{{ f() }}{% endmacro %}{{ f() }}", "its sandbox forbids"),
        ("{% for i in range(9999) %}{{ 'a' * 999 }}{% endfor %}", "far more text"),
        ("{{ 'a' * 99999999 }}", "multiplies"),
        ("{{ 9 ** 9 }}", "a power"),
        ("{% for i in range(9999) %}{% for j in range(999999) %}{% break %}{% endfor %}{% endfor %}", "loops more"),
        ("{{ nothing.at_all }}", "fails on a question with its answer: 'UndefinedError'"),
        ("{{ messages[0].content }}", "leaves answers in plain text out"),
        ("a" * 2**19, "longer than"),
    ],
    ids=lambda each: each[:24],
)
def test_a_template_beyond_its_limits_is_named(tmp_path: Path, template: str, cause: str) -> None:
    with pytest.raises(ModelError, match=cause):
        Model(write_chat_tokenizer(tmp_path, template)).encode(turns("a", "b"))


def test_the_plain_template_begins_with_bos(tmp_path: Path) -> None:
    with prepare_tokenizer(write_chat_tokenizer(tmp_path, "", bos=True), Path("plain")) as folder:
        template = ChatTemplate(folder)
    turns = ({"role": "user", "content": "what"}, {"role": "assistant", "content": "here"})
    tokens = template.encode(Conversation(turns, (1,)), 99)
    assert tokens is not None
    assert tokens.ids[0] == template.prompt(turns[:1])[0] == 1
    assert tokens.ids[-2] == template.end_of_turn() == 0
    assert tokens.is_target[-2:] == [True, False]
