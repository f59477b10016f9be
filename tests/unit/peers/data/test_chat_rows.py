"""Conversations in every layout, spelling and format; rows that are text stay text; no refusal shows content."""

import io
import json
import random

import pytest

from peers.data.chat import Cause, Conversation, ConversationTally, conversation_of, holds_conversations
from peers.data.formats.rows import documents
from swarm.errors import DataError
from tests.long import example_count
from tests.unit.peers.data.conversations import CALL, NAMES, Row, read, said, turns, written

_PIECES = ("a", "Zoë", " ", "\n", '"', "'", ",", "\\", "}\n {", "[{", "<|im_end|>", "漢", "🙂", "null", "\t")
_SPELLINGS = (
    ("messages", "role", "content", "user", "assistant"),
    ("conversations", "from", "value", "human", "gpt"),
    ("conversation", "Role", "Content", "USER", "Assistant"),
    ("messages", "role", "text", "prompter", "model"),
)


@pytest.mark.parametrize("name", NAMES)
def test_random_conversations_round_trip_in_every_layout_and_format(name: str) -> None:
    for seed in range(example_count(60)):
        draw = random.Random(seed)
        key, role, content, *speakers = draw.choice(_SPELLINGS)
        layout = draw.choice(("turns", "turns", "parts", "alpaca", "texts", "lists"))
        wanted = []
        rows = list[Row]()
        for _ in range(draw.randint(1, 4)):
            count = 2 if layout in ("alpaca", "texts") else 2 * draw.randint(1, 3)
            texts = ["x" + "".join(draw.choices(_PIECES, k=draw.randrange(6))) for _ in range(count)]
            wanted.append([(turn["role"], turn["content"]) for turn in turns(*texts)])
            given = [[{"type": "text", "text": t[:1]}, {"type": "text", "text": t[1:]}] for t in texts]
            listed = [{role: speakers[n % 2], content: t} for n, t in enumerate(given if layout == "parts" else texts)]
            by_layout = {
                "alpaca": {"instruction": texts[0], "input": "", "output": texts[1]},
                "texts": {"prompt": texts[0], "completion": texts[1]},
                "lists": {"prompt": listed[:-1], "completion": listed[-1:]},
            }
            rows.append({"id": "7", **by_layout.get(layout, {key: listed})})
        found = read(written(rows, name, draw.choice((json.dumps, repr))), name)
        assert list(map(said, found)) == wanted, seed
        for each in found:
            every = tuple(range(1, len(each.turns), 2))
            assert each.answers == (every[-1:] if layout == "lists" else every)


def test_damaged_rows_are_read_skipped_or_refused_without_their_content() -> None:
    values = (None, 7, 1.5, True, "", "SECRET", [], {}, ["SECRET"], [[]], [None], {"a": "SECRET"}, float("nan"), "[{")
    called = {"role": "assistant", "content": None, "tool_calls": [CALL], "weight": 1}
    whole = (
        {"messages": [*turns("SECRET"), called], "tools": [CALL], "system": "SECRET"},
        {"instruction": "SECRET", "input": "SECRET", "output": "SECRET", "history": [["SECRET", "SECRET"]]},
        {"prompt": turns("SECRET"), "completion": [{"from": "function_call", "value": json.dumps(CALL)}]},
    )
    outcomes: set[type] = set()
    for seed in range(example_count(6000)):
        draw = random.Random(seed)
        place = row = json.loads(json.dumps(draw.choice(whole)))
        while True:
            key = draw.choice(list(place) if isinstance(place, dict) else range(len(place)))
            if not isinstance(place[key], dict | list) or draw.random() < 0.3:
                break
            place = place[key]
        place[key] = draw.choice(values)
        try:
            found: object = conversation_of(row, "here")
        except DataError as error:
            found = error
        assert "SECRET" not in repr(found)
        assert not isinstance(found, DataError) or str(found).startswith("here")
        if isinstance(found, Conversation):
            assert found.answers[-1] == len(found.turns) - 1
            assert all(isinstance(text, str) for _, text in said(found))
        outcomes.add(type(found))
    assert outcomes == {Conversation, Cause, DataError}


def test_alpaca_has_input_system_and_history() -> None:
    row = {"Instruction": "Add.", "input": "1, 2", "output": "3", "system": "Be brief.", "history": [["Hi", "Hello"]]}
    assert said(conversation_of(row, "")) == [
        ("system", "Be brief."),
        ("user", "Hi"),
        ("assistant", "Hello"),
        ("user", "Add.\n\n1, 2"),
        ("assistant", "3"),
    ]


@pytest.mark.parametrize("name", ["a.jsonl", "a.parquet"])
def test_tool_calls_of_openai_and_sharegpt_are_the_same(name: str) -> None:
    other = {"type": "function", "function": {"name": "neg", "arguments": {"b": 2}}}
    openai = {"type": "function", "function": {"name": "add", "arguments": '{"a": 1}'}}

    def calling(*calls: Row) -> Row:
        asked = {"role": "user", "content": "?", "tool_calls": None}
        return {"messages": [asked, {"role": "assistant", "content": None, "tool_calls": list(calls)}]}

    call = {"from": "function_call", "value": json.dumps(CALL["function"])}
    shared = {"conversations": [{"from": "human", "value": "?"}, call], "tools": '[{"name": "add"}]'}
    one, two, three = (read(written([row], name), name)[0] for row in (calling(openai), shared, calling(CALL, other)))
    assert one.turns == two.turns
    assert one.turns[1]["tool_calls"] == [CALL]
    assert two.tools == ({"type": "function", "function": {"name": "add"}},)
    assert three.turns[1]["tool_calls"] == [CALL, other]


def test_csv_turns_without_commas_between_them_are_parsed() -> None:
    file = written([{"messages": turns("a", "b")}], "a.csv", lambda each: repr(each).replace("}, {", "}\n {"))
    assert said(read(file, "a.csv")[0]) == [("user", "a"), ("assistant", "b")]


def test_table_without_rows_has_no_conversations_and_no_error() -> None:
    assert read(io.BytesIO(b"instruction,output\n"), "a.csv") == []
    assert not holds_conversations(io.BytesIO(b"instruction,output,text\n"), "a.csv")


def test_rows_without_an_answer_are_counted_and_the_first_is_named() -> None:
    unlearnt = [*turns("a"), {"role": "assistant", "content": "b", "weight": 0}]
    lists = (turns("a", "b", "c"), turns("a"), turns("a", " "), unlearnt, [*unlearnt, *turns("c", "d")], None, [])
    lists += (turns("", "b"),)
    tally = ConversationTally()
    found = read(written([{"messages": each} for each in lists], "a.jsonl"), "a.jsonl", tally=tally)
    assert [(len(each.turns), each.answers) for each in found] == [(2, (1,)), (4, (3,))]
    assert tally.counts == {Cause.NO_ANSWER: 3, Cause.EMPTY: 3} == ConversationTally(dict(tally.counts)).counts
    assert tally.lines[1].startswith("conversations skipped, since they have no answer: 3 (first: a.jsonl, line 2); ")
    assert "a.jsonl" not in "".join(tally.anonymous_lines)
    assert tally.skipped == 6


@pytest.mark.parametrize("name", NAMES)
def test_rows_with_text_stay_text_unless_the_policy_asks_for_messages(name: str) -> None:
    file = written([{"instruction": "a", "output": "b", "text": "c"}], name)
    for field, text in (("text", "c"), ("output", "b")):
        assert not holds_conversations(file, name, field=field)
        assert list(documents(io.BytesIO(file.getvalue()), name, field=field)) == [text]
    assert not holds_conversations(file, name, field="misspelt")
    assert said(read(file, name, field="messages")[0]) == [("user", "a"), ("assistant", "b")]


def test_turns_in_a_field_of_another_name_need_the_policy() -> None:
    file = written([{"dialog": turns("a", "b")}, {"dialog": None}], "a.jsonl")
    assert not holds_conversations(file, "a.jsonl")
    assert not holds_conversations(io.BytesIO(b"{}"), "a.txt")
    with pytest.raises(DataError, match='with field = "dialog" in the policy'):
        list(documents(io.BytesIO(file.getvalue()), "a.jsonl"))
    assert len(read(file, "a.jsonl", field="dialog")) == 1


@pytest.mark.parametrize(
    ("turn", "cause"),
    [
        ({"role": "Dr. Secret", "content": "a"}, "an unknown role: call it"),
        ({"role": "user", "words": "a"}, "this one has role, words"),
        ({"role": "user", "content": [{"type": "image_url", "image_url": "Secret"}]}, "perhaps an image"),
        ({"role": "assistant", "tool_calls": [{"name": "f", "arguments": "{Secret"}]}, "an object as its arguments"),
    ],
)
def test_a_malformed_turn_is_named(turn: Row, cause: str) -> None:
    with pytest.raises(DataError, match=f"a.jsonl, line 1, turn 2 of 'messages': .*{cause}") as caught:
        read(written([{"messages": [*turns("a"), turn]}], "a.jsonl"), "a.jsonl")
    assert "Secret" not in str(caught.value)
