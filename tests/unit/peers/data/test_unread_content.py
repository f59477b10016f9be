"""All content of a row is trained on as its author intended, or is reported as left out."""

import json
import random
from pathlib import Path

import pytest
from typer.testing import CliRunner

from peers.cli.app import app
from peers.data.chat import Cause, Conversation, ModelCheck, conversation_of
from peers.data.formats.remarks import Remark, Remarks
from peers.data.formats.rows import documents
from peers.data.shards import own
from peers.data.shards.encoding import TokenizerEncoding
from peers.data.shards.vocabulary import read_vocabulary
from swarm.errors import DataError
from tests.long import example_count
from tests.unit.peers.data.container_templates import SHOWS_ALL
from tests.unit.peers.data.conversations import CALL, Row, said, turns, written
from tests.unit.peers.data.own_text import PRIVATE_TEXT_POLICY, make_trainer_data
from tests.unit.peers.models.chat_tokenizers import CHATML, write_chat_tokenizer

Q, A = turns("q", "a")
TOOL = {"name": "add", "parameters": {"type": "object"}}
AGENT = {
    "messages": [
        {"role": "system", "content": "s"},
        Q,
        {"role": "assistant", "tool_calls": [CALL]},
        {"role": "tool", "content": '[{"n": 1}]'},
        A | {"reasoning_content": "r"},
    ],
    "tools": [{"type": "function", "function": TOOL}],
}
SPELLINGS: dict[str, Row] = {
    "Anthropic": {
        "system": [{"type": "text", "text": "s"}],
        "tools": [{"name": "add", "input_schema": TOOL["parameters"]}],
        "messages": [
            Q,
            A | {"content": [{"type": "tool_use", "name": "add", "input": {"a": 1}}]},
            Q | {"content": [{"type": "tool_result", "content": [{"type": "text", "text": '[{"n": 1}]'}]}]},
            A | {"content": [{"type": "thinking", "thinking": "r"}, {"type": "text", "text": "a"}]},
        ],
    },
    "Gemini": {
        "systemInstruction": {"parts": [{"text": "s"}]},
        "tools": [{"functionDeclarations": [TOOL]}],
        "contents": [
            {"role": "user", "parts": [{"text": "q"}]},
            {"role": "model", "parts": [{"text": None, "functionCall": {"name": "add", "args": {"a": 1}}}]},
            {"role": "function", "parts": [{"functionResponse": {"response": [{"n": 1}]}}]},
            {"role": "model", "parts": [{"text": "r", "thought": True}, {"text": "a"}]},
        ],
    },
    "LLaMA-Factory": {
        "system": "s",
        "tools": json.dumps([TOOL]),
        "messages": [
            Q,
            A | {"content": [{"type": "tool_call", "value": json.dumps(CALL["function"])}], "loss_weight": 1.0},
            {"role": "tool", "content": [{"n": 1}]},
            A | {"content": [{"type": "reasoning", "value": "r"}, {"type": "text", "value": "a"}]},
        ],
    },
    "Responses": {
        "system_prompt": "s",
        "functions": [{"type": "function", **TOOL}],
        "reasoning": "r",
        "messages": [
            Q,
            {"type": "function_call", "name": "add", "parameters": '{"a": 1}'},
            {"type": "function_call_output", "output": '[{"n": 1}]'},
            A | {"content": [{"type": "output_text", "text": "a"}]},
        ],
    },
}


def taken(row: Row, *named: str) -> Conversation:
    found = conversation_of(row, "here", notes=(noted := list[Remark]()))
    assert isinstance(found, Conversation)
    assert sorted(each.field for each in noted) == sorted(named)
    return found


@pytest.mark.parametrize("name", SPELLINGS)
def test_tool_calls_results_and_reasoning_are_read_in_every_layout(name: str) -> None:
    assert taken(SPELLINGS[name]) == taken(AGENT)


def test_damaged_layouts_are_read_or_refused() -> None:
    values = (None, 7, True, "", "Secret", [], {}, ["Secret"], [[]], [None], [{}], {"a": "Secret"}, float("nan"), "[{")
    check = ModelCheck(None)
    for seed in range(example_count(3000)):
        draw = random.Random(seed)
        place = row = json.loads(json.dumps(draw.choice(list(SPELLINGS.values()))))
        while True:
            key = draw.choice(list(place) if isinstance(place, dict) else range(len(place)))
            if not isinstance(place[key], dict | list) or draw.random() < 0.2:
                break
            place = place[key]
        place[key] = draw.choice(values)
        try:
            found = conversation_of(row, "here", notes=(noted := list[Remark]()))
            told = repr([*noted, *(() if isinstance(found, Cause) else check(found))])
        except DataError as error:
            told = str(error)
        assert "secret" not in told.lower()


@pytest.mark.parametrize(
    "mark",
    [{"train": False}, {"loss": "False"}, {"masked": True}, {"loss_weight": 0.0}, {"loss_mask": 0}, {"label": False}],
)
def test_do_not_train_flag_applies_to_a_turn_a_part_and_a_row(mark: Row) -> None:
    assert taken({"messages": [Q, A | mark, Q, A]}).answers == (3,)
    assert taken({"messages": [Q, A | {"content": [{"text": "a"} | mark]}, Q, A]}, *mark).answers == (3,)
    assert conversation_of({"prompt": "q", "completion": "a"} | mark, "") is Cause.MARKED


def test_unknown_fields_and_parts_are_reported() -> None:
    row = {"messages": [Q, A | {"weight": 0.5, "audio": {"id": "x"}}], "label": "law", "prompt": "q", "id": 1, "x": ""}
    assert taken(row, "weight", "audio", "label").answers == (1,)
    assert conversation_of(row | {"images": ["a.png"]}, "") is Cause.MEDIA
    with pytest.raises(DataError, match="a part of the type 'citation'"):
        taken({"messages": [Q, A | {"content": [{"type": "citation", "text": "a"}]}]})


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": "q", "chosen": "a"},
        {"prompt": "q", "chosen": [Q, A]},
        {"prompt": [Q], "chosen": [A]},
        {"chosen": [Q, A]},
        {"messages": [Q], "chosen": A},
        {"messages": [Q, A], "chosen": [Q, A]},
        {"question": "q", "chosen": "a"},
    ],
)
def test_the_chosen_answer_is_learnt(row: Row) -> None:
    assert taken(row | {"rejected": "b"}, "rejected").turns == (Q, A)


def test_context_reaches_the_prompt() -> None:
    row = {"prompt": "q", "context": "c", "system": "s", "history": [Q, A]}
    assert [text for _, text in said(taken(row | {"response": 0}))] == ["s", "q", "a", "q\n\nc", "0"]
    assert [text for _, text in said(taken(row | {"completion": "b"}, "history"))] == ["s\n\nc\n\nq", "b"]


@pytest.mark.parametrize("row", [{"messages": [Q, A], "question": "q"}, {"prompt": [Q], "completion": [A]}])
def test_context_beside_turns_follows_the_question_once(row: Row) -> None:
    assert [text for _, text in said(taken(row | {"Context": ["b", "q", "c"]}))] == ["q\n\nb\n\nc", "a"]
    assert taken(row | {"context": "q"}).turns == taken(row | {"context": [Q]}, "context").turns == (Q, A)


@pytest.mark.parametrize(
    ("template", "lost"),
    [
        (SHOWS_ALL, []),
        (CHATML, ["tool calls", "reasoning", "descriptions of tools"]),
        (SHOWS_ALL.replace("in messages", "in messages if m.role != 'tool'"), ["tool results"]),
        (SHOWS_ALL.replace("in messages", "in messages if m.role != 'system'"), ["system prompts"]),
    ],
    ids=range(4),
)
def test_content_that_a_template_drops_is_reported(template: str, lost: list[str], tmp_path: Path) -> None:
    found = ModelCheck(write_chat_tokenizer(tmp_path, template))(taken(AGENT))
    assert [each.what for each in found] == [
        f"conversations whose {each} the chat template leaves out" for each in lost
    ]


def test_keys_that_differ_in_every_row_and_many_files_give_few_lines() -> None:
    remarks = Remarks()
    rows = [{"text": "a", f"key{number}": 1} for number in range(100)]
    for number in [*range(30), 0]:
        list(documents(written(rows, "a.jsonl"), f"/data/{number}/a.jsonl", remarks=remarks))
    assert len(remarks.lines) == 21
    assert not remarks.anonymous_lines
    assert remarks.lines[0].startswith("0/a.jsonl: fields that are not read: '...' in 60 rows, 'key0' in 1 row")


def test_commands_and_peers_give_the_same_warnings(tmp_path: Path) -> None:
    model = write_chat_tokenizer(tmp_path / "model", CHATML)
    data = tmp_path / "data"
    state = tmp_path / "state"
    data.mkdir()
    (data / "policy.toml").write_text(PRIVATE_TEXT_POLICY.replace("*.txt", "*.jsonl"))
    chats = [{"messages": [*turns(each), A | {"thinking": "r"}], "Ward": 7} for each in "abc"]
    texts = [{"text": f"<|im_start|>{each}", "messages": [Q, A]} for each in "abc"]
    for name, rows in (("a.jsonl", chats), ("b.jsonl", texts)):
        (data / name).write_bytes(written(rows, name).getvalue())
    warned = list[str]()
    messages = list[str]()
    encoding = TokenizerEncoding(*read_vocabulary(model))
    place = own.create_copy_folder(state, data)
    own.packed_text(
        make_trainer_data(data, state), place, encoding, "a", lambda _: None, warned.append, model, messages.extend
    )
    assert sorted(line.partition(";")[0] for line in messages) == [
        "a.jsonl: fields that are not read: 'Ward' in 3 rows",
        "b.jsonl: the field 'text' is read, and not the conversation beside it: 'messages' in 3 rows",
        "conversations whose reasoning the chat template leaves out: 3 in a.jsonl",
        "rows that spell the model's special tokens, which are learnt as letters: 3 in b.jsonl",
    ]
    assert warned
    assert not any("jsonl" in line or "Ward" in line for line in warned)
    for command in (["data", "show"], ["corpus", "pack", "--out", str(tmp_path / "out")]):
        done = CliRunner().invoke(app, [*command, str(data), "--tokenizer", str(model), "--json"])
        assert sorted(json.loads(done.stdout)["warnings"]) == sorted(messages)


def test_skipped_conversations_are_counted_for_each_file(tmp_path: Path) -> None:
    refusing = "{% if messages[0].content == 'no' %}{{ raise_exception('never') }}{% endif %}" + CHATML
    model = write_chat_tokenizer(tmp_path / "model", refusing)
    data = tmp_path / "data"
    data.mkdir()
    (data / "policy.toml").write_text(PRIVATE_TEXT_POLICY.replace("*.txt", "*.jsonl"))
    for name, count in (("a.jsonl", 2), ("b.jsonl", 1)):
        chats = [turns("q", name), *[turns("no", name), turns("unanswered")] * count]
        (data / name).write_bytes(written([{"messages": each} for each in chats], name).getvalue())
    for command in (["data", "show"], ["corpus", "pack", "--out", str(tmp_path / "out")]):
        shown = " ".join(CliRunner().invoke(app, [*command, str(data), "--tokenizer", str(model)]).output.split())
        for cause in ("refuses their turns", "have no answer"):
            assert f"{cause}: 3 (2 in a.jsonl, 1 in b.jsonl" in shown


def test_a_picture_in_base64_within_a_conversation_is_named() -> None:
    row = {"instruction": "Draw a loom.", "output": "![a loom](data:image/png;base64,QSBsb29t)"}
    conversation_of(row, "a row", notes=(noted := []))
    assert ["base64" in each.what for each in noted] == [True]
