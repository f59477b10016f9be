"""Rows of data files are read as conversations in every usual layout, and no refusal shows their content.

A conversation is a list of *turns*, and its `answers` are the indices of the turns that a model learns. A *layout* is
the way in which a row stores the turns, such as OpenAI's "messages" or Alpaca's "instruction" and "output". For a row
with nothing to learn, the reader returns a `Cause` instead, and a *tally* counts those.
"""

import io
import json
import random
from typing import Any, NamedTuple

import pytest

from peers.data.chat import Cause, Conversation, ConversationTally, conversation_of, holds_conversations
from swarm.errors import DataError
from tests.long import example_count
from tests.unit.peers.data.conversation_files import (
    FILE_NAMES,
    TOOL_CALL,
    Row,
    damage_row,
    make_file,
    make_turns,
    read_conversations,
    roles_and_texts,
)
from tests.unit.peers.data.file_formats import read_documents


class Spelling(NamedTuple):
    """The names that a data set uses for the fields and the roles of its turns."""

    turns_field: str
    role_field: str
    content_field: str
    user: str
    assistant: str


SPELLINGS = (
    Spelling("messages", "role", "content", "user", "assistant"),
    Spelling("conversations", "from", "value", "human", "gpt"),
    Spelling("conversation", "Role", "Content", "USER", "Assistant"),
    Spelling("messages", "role", "text", "prompter", "model"),
)
LAYOUTS = ("turns", "turns", "turns in parts", "alpaca", "completion as text", "completion as turns")
"""The most usual layout is listed twice, so that it is drawn more often."""
AWKWARD_TEXTS = ("a", "Zoë", " ", "\n", '"', "'", ",", "\\", "}\n {", "[{", "<|im_end|>", "漢", "🙂", "null", "\t")


def draw_texts(layout: str, rng: random.Random) -> list[str]:
    """Return the texts of one to three exchanges, or of just one if the layout cannot hold more."""
    exchanges = 1 if layout in ("alpaca", "completion as text") else rng.randint(1, 3)
    return ["x" + "".join(rng.choices(AWKWARD_TEXTS, k=rng.randrange(6))) for _ in range(2 * exchanges)]


def lay_out(texts: list[str], layout: str, spelling: Spelling) -> Row:
    """Return the row that stores a conversation with these texts."""
    if layout == "alpaca":
        return {"instruction": texts[0], "input": "", "output": texts[1]}
    if layout == "completion as text":
        return {"prompt": texts[0], "completion": texts[1]}

    turns = []
    for index, text in enumerate(texts):
        role = spelling.user if index % 2 == 0 else spelling.assistant
        content: Any = text
        if layout == "turns in parts":
            content = [{"type": "text", "text": text[:1]}, {"type": "text", "text": text[1:]}]
        turns.append({spelling.role_field: role, spelling.content_field: content})
    if layout == "completion as turns":
        return {"prompt": turns[:-1], "completion": turns[-1:]}
    return {spelling.turns_field: turns}


@pytest.mark.parametrize("name", FILE_NAMES)
def test_random_conversations_round_trip_in_every_layout_and_format(name: str) -> None:
    for seed in range(example_count(60)):
        rng = random.Random(seed)
        spelling = rng.choice(SPELLINGS)
        layout = rng.choice(LAYOUTS)
        texts_by_row = [draw_texts(layout, rng) for _ in range(rng.randint(1, 4))]
        rows = [{"id": "7"} | lay_out(texts, layout, spelling) for texts in texts_by_row]
        # pandas writes lists into CSV cells as Python prints them, not as JSON.
        file = make_file(rows, name, format_cell=rng.choice((json.dumps, repr)))

        conversations = read_conversations(file, name)

        for conversation, texts in zip(conversations, texts_by_row, strict=True):
            expected_turns = [(turn["role"], turn["content"]) for turn in make_turns(*texts)]
            assert roles_and_texts(conversation) == expected_turns, seed
            assistant_turns = tuple(range(1, len(texts), 2))
            # Answers within a prompt are not learnt.
            assert conversation.answers == (
                assistant_turns[-1:] if layout == "completion as turns" else assistant_turns
            )


def test_damaged_rows_are_read_skipped_or_refused_without_their_content() -> None:
    junk = (None, 7, 1.5, True, "", "SECRET", [], {}, ["SECRET"], [[]], [None], {"a": "SECRET"}, float("nan"), "[{")
    calling_turn = {"role": "assistant", "content": None, "tool_calls": [TOOL_CALL], "weight": 1}
    intact_rows = (
        {"messages": [*make_turns("SECRET"), calling_turn], "tools": [TOOL_CALL], "system": "SECRET"},
        {"instruction": "SECRET", "input": "SECRET", "output": "SECRET", "history": [["SECRET", "SECRET"]]},
        {"prompt": make_turns("SECRET"), "completion": [{"from": "function_call", "value": json.dumps(TOOL_CALL)}]},
    )
    outcome_types: set[type] = set()

    for seed in range(example_count(6000)):
        rng = random.Random(seed)
        row = damage_row(rng.choice(intact_rows), junk, rng, stop_chance=0.3)
        try:
            outcome: object = conversation_of(row, where="here")
        except DataError as error:
            outcome = error
            assert str(error).startswith("here")

        assert "SECRET" not in repr(outcome)
        if isinstance(outcome, Conversation):
            assert outcome.answers[-1] == len(outcome.turns) - 1
            assert all(isinstance(turn["content"], str) for turn in outcome.turns)
        outcome_types.add(type(outcome))

    assert outcome_types == {Conversation, Cause, DataError}


def test_alpaca_has_input_system_and_history() -> None:
    row = {"Instruction": "Add.", "input": "1, 2", "output": "3", "system": "Be brief.", "history": [["Hi", "Hello"]]}

    assert roles_and_texts(conversation_of(row, where="")) == [
        ("system", "Be brief."),
        ("user", "Hi"),
        ("assistant", "Hello"),
        ("user", "Add.\n\n1, 2"),
        ("assistant", "3"),
    ]


def read_single_row(row: Row, name: str) -> Conversation:
    return read_conversations(make_file([row], name), name)[0]


def make_openai_row(*tool_calls: Row) -> Row:
    question = {"role": "user", "content": "?", "tool_calls": None}
    return {"messages": [question, {"role": "assistant", "content": None, "tool_calls": list(tool_calls)}]}


@pytest.mark.parametrize("name", ["a.jsonl", "a.parquet"])
def test_tool_calls_of_openai_and_sharegpt_are_the_same(name: str) -> None:
    openai_row = make_openai_row({"type": "function", "function": {"name": "add", "arguments": '{"a": 1}'}})
    sharegpt_call = {"from": "function_call", "value": json.dumps(TOOL_CALL["function"])}
    sharegpt_row = {"conversations": [{"from": "human", "value": "?"}, sharegpt_call], "tools": '[{"name": "add"}]'}

    openai = read_single_row(openai_row, name)
    sharegpt = read_single_row(sharegpt_row, name)

    assert openai.turns == sharegpt.turns
    assert openai.turns[1]["tool_calls"] == [TOOL_CALL]
    assert sharegpt.tools == ({"type": "function", "function": {"name": "add"}},)


@pytest.mark.parametrize("name", ["a.jsonl", "a.parquet"])
def test_two_tool_calls_keep_their_own_arguments(name: str) -> None:
    other_call = {"type": "function", "function": {"name": "neg", "arguments": {"b": 2}}}

    conversation = read_single_row(make_openai_row(TOOL_CALL, other_call), name)

    assert conversation.turns[1]["tool_calls"] == [TOOL_CALL, other_call]


def test_csv_turns_without_commas_between_them_are_parsed() -> None:
    def print_like_numpy(turns: list[Row]) -> str:
        return repr(turns).replace("}, {", "}\n {")

    file = make_file([{"messages": make_turns("a", "b")}], "a.csv", format_cell=print_like_numpy)

    assert roles_and_texts(read_conversations(file, "a.csv")[0]) == [("user", "a"), ("assistant", "b")]


def test_table_without_rows_has_no_conversations_and_no_error() -> None:
    assert read_conversations(io.BytesIO(b"instruction,output\n"), "a.csv") == []
    assert not holds_conversations(io.BytesIO(b"instruction,output,text\n"), "a.csv")


def test_rows_without_an_answer_are_counted_and_the_first_is_named() -> None:
    unlearnt_exchange = [*make_turns("a"), {"role": "assistant", "content": "b", "weight": 0}]
    turns_by_row = [
        make_turns("a", "b", "c"),  # kept, without its last question
        make_turns("a"),  # no answer
        make_turns("a", " "),  # no answer
        unlearnt_exchange,  # no answer
        [*unlearnt_exchange, *make_turns("c", "d")],  # kept, for its second answer
        None,  # empty
        [],  # empty
        make_turns("", "b"),  # empty
    ]
    file = make_file([{"messages": turns} for turns in turns_by_row], "a.jsonl")
    tally = ConversationTally()

    kept = read_conversations(file, "a.jsonl", tally=tally)

    assert [len(conversation.turns) for conversation in kept] == [2, 4]
    assert [conversation.answers for conversation in kept] == [(1,), (3,)]
    assert tally.counts == {Cause.NO_ANSWER: 3, Cause.EMPTY: 3}
    assert ConversationTally(dict(tally.counts)).counts == tally.counts
    assert tally.skipped == 6
    assert tally.lines[1].startswith("conversations skipped, since they have no answer: 3 (first: a.jsonl, line 2); ")
    assert "a.jsonl" not in "".join(tally.anonymous_lines)


@pytest.mark.parametrize("name", FILE_NAMES)
def test_rows_with_text_stay_text_unless_the_policy_asks_for_messages(name: str) -> None:
    # The data policy's setting `field` names the column to read, and is "text" by default.
    file = make_file([{"instruction": "a", "output": "b", "text": "c"}], name)

    for field, text in {"text": "c", "output": "b"}.items():
        assert not holds_conversations(file, name, field=field)
        assert read_documents(file.getvalue(), name, field=field) == [text]
    assert not holds_conversations(file, name, field="misspelt")
    assert roles_and_texts(read_conversations(file, name, field="messages")[0]) == [("user", "a"), ("assistant", "b")]


def test_turns_in_a_field_of_another_name_need_the_policy() -> None:
    file = make_file([{"dialog": make_turns("a", "b")}, {"dialog": None}], "a.jsonl")

    assert not holds_conversations(file, "a.jsonl")
    with pytest.raises(DataError, match='with field = "dialog" in the policy'):
        read_documents(file.getvalue(), "a.jsonl")
    assert len(read_conversations(file, "a.jsonl", field="dialog")) == 1


def test_a_plain_text_file_holds_no_conversations() -> None:
    assert not holds_conversations(io.BytesIO(b"{}"), "a.txt")


@pytest.mark.parametrize(
    ("turn", "cause"),
    [
        ({"role": "Dr. Secret", "content": "a"}, "an unknown role: call it"),
        ({"role": "user", "words": "a"}, "this one has role, words"),
        ({"role": "user", "content": [{"type": "image_url", "image_url": "Secret"}]}, "perhaps an image"),
        ({"role": "assistant", "tool_calls": [{"name": "f", "arguments": "{Secret"}]}, "an object as its arguments"),
    ],
)
def test_a_malformed_turn_is_named_without_its_content(turn: Row, cause: str) -> None:
    with pytest.raises(DataError, match=f"a.jsonl, line 1, turn 2 of 'messages': .*{cause}") as refusal:
        read_single_row({"messages": [*make_turns("a"), turn]}, "a.jsonl")

    assert "Secret" not in str(refusal.value)
