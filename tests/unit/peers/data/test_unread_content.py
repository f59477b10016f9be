"""All content of a conversation's row is either trained on as its author intended, or reported as left out.

Each provider stores system prompts, tool calls and reasoning in a *layout* of its own. While it reads a row, the reader
notes a `Remark` for each field that it does not use, and `ModelCheck` adds those for what a chat template drops. For a
row that is skipped altogether, the reader returns a `Cause`.
"""

import json
import random
from collections.abc import Sequence
from pathlib import Path

import pytest

from peers.data.chat import Cause, Conversation, ModelCheck, conversation_of
from peers.data.formats.rows import documents
from peers.data.shards import own
from peers.data.shards.encoding import TokenizerEncoding
from peers.data.shards.vocabulary import read_vocabulary
from peers.documents.remarks import Remark, Remarks
from swarm.errors import DataError
from tests.command_line import tapestry
from tests.long import example_count
from tests.unit.peers.cli.invoking import run_command
from tests.unit.peers.data.chat_encoder import CHATML_WITH_TOOLS_AND_REASONING
from tests.unit.peers.data.conversation_files import (
    TOOL_CALL,
    Row,
    conversation_row,
    damage_row,
    make_file,
    make_turns,
    write_json_lines,
)
from tests.unit.peers.data.data_folder import write_data_folder
from tests.unit.peers.data.own_text import PRIVATE_TEXT_POLICY, make_trainer_data
from tests.unit.peers.models.chat_tokenizers import CHATML, write_chat_tokenizer

QUESTION = {"role": "user", "content": "q"}
ANSWER = {"role": "assistant", "content": "a"}
TOOL = {"name": "add", "parameters": {"type": "object"}}
OPENAI_ROW = {
    "messages": [
        {"role": "system", "content": "s"},
        QUESTION,
        {"role": "assistant", "tool_calls": [TOOL_CALL]},
        {"role": "tool", "content": '[{"n": 1}]'},
        ANSWER | {"reasoning_content": "r"},
    ],
    "tools": [{"type": "function", "function": TOOL}],
}
"""A system prompt, a question, a tool's call and result, and an answer with reasoning."""
SAME_ROW_IN_OTHER_LAYOUTS: dict[str, Row] = {
    "Anthropic": {
        "system": [{"type": "text", "text": "s"}],
        "tools": [{"name": "add", "input_schema": TOOL["parameters"]}],
        "messages": [
            QUESTION,
            ANSWER | {"content": [{"type": "tool_use", "name": "add", "input": {"a": 1}}]},
            QUESTION | {"content": [{"type": "tool_result", "content": [{"type": "text", "text": '[{"n": 1}]'}]}]},
            ANSWER | {"content": [{"type": "thinking", "thinking": "r"}, {"type": "text", "text": "a"}]},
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
            QUESTION,
            ANSWER
            | {"content": [{"type": "tool_call", "value": json.dumps(TOOL_CALL["function"])}], "loss_weight": 1.0},
            {"role": "tool", "content": [{"n": 1}]},
            ANSWER | {"content": [{"type": "reasoning", "value": "r"}, {"type": "text", "value": "a"}]},
        ],
    },
    "Responses": {
        "system_prompt": "s",
        "functions": [{"type": "function", **TOOL}],
        "reasoning": "r",
        "messages": [
            QUESTION,
            {"type": "function_call", "name": "add", "parameters": '{"a": 1}'},
            {"type": "function_call_output", "output": '[{"n": 1}]'},
            ANSWER | {"content": [{"type": "output_text", "text": "a"}]},
        ],
    },
}


def read_row(row: Row, *, expect_unread: Sequence[str] = ()) -> Conversation:
    """Return a row's conversation, and check that exactly the fields in `expect_unread` are reported."""
    remarks = list[Remark]()
    conversation = conversation_of(row, where="here", notes=remarks)
    assert isinstance(conversation, Conversation)
    assert sorted(remark.field for remark in remarks) == sorted(expect_unread)
    return conversation


def texts_of(conversation: Conversation) -> list[str]:
    return [turn["content"] for turn in conversation.turns]


@pytest.mark.parametrize("layout", SAME_ROW_IN_OTHER_LAYOUTS)
def test_tool_calls_results_and_reasoning_are_read_in_every_layout(layout: str) -> None:
    assert read_row(SAME_ROW_IN_OTHER_LAYOUTS[layout]) == read_row(OPENAI_ROW)


def test_damaged_layouts_are_read_or_refused_without_showing_their_content() -> None:
    junk = (None, 7, True, "", "Secret", [], {}, ["Secret"], [[]], [None], [{}], {"a": "Secret"}, float("nan"), "[{")
    intact_rows = list(SAME_ROW_IN_OTHER_LAYOUTS.values())
    check_against_model = ModelCheck(folder=None)

    for seed in range(example_count(3000)):
        rng = random.Random(seed)
        row = damage_row(rng.choice(intact_rows), junk, rng, stop_chance=0.2)
        remarks = list[Remark]()
        try:
            outcome = conversation_of(row, where="here", notes=remarks)
            if isinstance(outcome, Conversation):
                remarks += check_against_model(outcome)
            report = repr(remarks)
        except DataError as error:
            report = str(error)

        assert "secret" not in report.lower()


@pytest.mark.parametrize(
    "flag",
    [{"train": False}, {"loss": "False"}, {"masked": True}, {"loss_weight": 0.0}, {"loss_mask": 0}],
)
def test_do_not_train_flag_applies_to_a_turn_a_part_and_a_row(flag: Row) -> None:
    on_first_answer = {"messages": [QUESTION, ANSWER | flag, QUESTION, ANSWER]}
    on_part_of_first_answer = {"messages": [QUESTION, ANSWER | {"content": [{"text": "a"} | flag]}, QUESTION, ANSWER]}
    on_row = {"prompt": "q", "completion": "a"} | flag

    # `answers` has the indices of the turns that are learnt.
    assert read_row(on_first_answer).answers == (3,)
    assert read_row(on_part_of_first_answer, expect_unread=list(flag)).answers == (3,)
    assert conversation_of(on_row, where="") is Cause.MARKED


@pytest.mark.parametrize("label", [False, 0, "0", " 0 ", 0.0, -1, "No"])
def test_a_false_label_is_a_mark_with_a_remark_of_its_own(label: object) -> None:
    flag = {"label": label}
    on_turn = list[Remark]()
    on_row = list[Remark]()

    conversation = conversation_of({"messages": [QUESTION, ANSWER | flag, QUESTION, ANSWER]}, "", notes=on_turn)
    on_part = {"messages": [QUESTION, ANSWER | {"content": [{"text": "a"} | flag]}, QUESTION, ANSWER]}

    assert isinstance(conversation, Conversation)
    assert conversation.answers == (3,)
    assert read_row(on_part, expect_unread=["label"]).answers == (3,)
    assert conversation_of({"prompt": "q", "completion": "a", "Label": label}, "", notes=on_row) is Cause.MARKED
    for (remark,) in (on_turn, on_row):
        assert "not learnt, since a `label` of 0" in remark.what
        assert "rename it" in remark.remedy


def test_commands_count_the_rows_of_class_0_and_a_renamed_column_keeps_them(tmp_path: Path) -> None:
    rows = "".join(f"question {number},answer {number},{number % 3}\n" for number in range(6))
    data = write_data_folder(
        tmp_path / "data", {"a.csv": f"question,answer,label\n{rows}".encode()}, patterns=["*.csv"]
    )
    model = write_chat_tokenizer(tmp_path / "model", CHATML)
    notice = "marks a bad answer: 2 in a.csv; if `label` holds classes, rename it"

    assert notice in tapestry("data", "show", data)
    packing = run_command("corpus", "pack", data, "--out", tmp_path / "corpus", "--tokenizer", model)
    assert notice in packing.output

    (data / "a.csv").write_text("question,answer,class\n" + rows)
    assert "6 conversations" in tapestry("data", "show", data)


def test_unknown_fields_are_reported_unless_they_are_ids_copies_or_empty() -> None:
    answer = ANSWER | {"weight": 0.5, "audio": {"id": "x"}}
    row = {"messages": [QUESTION, answer], "label": "law", "prompt": "q", "id": 1, "x": ""}

    assert read_row(row, expect_unread=["weight", "audio", "label"]).answers == (1,)


def test_a_row_with_images_is_skipped() -> None:
    assert conversation_of({"messages": [QUESTION, ANSWER], "images": ["a.png"]}, where="") is Cause.MEDIA


def test_a_part_of_an_unknown_type_is_refused() -> None:
    with pytest.raises(DataError, match="a part of the type 'citation'"):
        read_row({"messages": [QUESTION, ANSWER | {"content": [{"type": "citation", "text": "a"}]}]})


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": "q", "chosen": "a"},
        {"prompt": "q", "chosen": [QUESTION, ANSWER]},
        {"prompt": [QUESTION], "chosen": [ANSWER]},
        {"chosen": [QUESTION, ANSWER]},
        {"messages": [QUESTION], "chosen": ANSWER},
        {"messages": [QUESTION, ANSWER], "chosen": [QUESTION, ANSWER]},
        {"question": "q", "chosen": "a"},
    ],
)
def test_the_chosen_answer_of_preference_data_is_learnt(row: Row) -> None:
    assert read_row(row | {"rejected": "b"}, expect_unread=["rejected"]).turns == (QUESTION, ANSWER)


def test_context_reaches_the_prompt() -> None:
    row = {"prompt": "q", "context": "c", "system": "s", "history": [QUESTION, ANSWER]}

    # A "response" makes the row a chat. A "completion" continues plain text, which has no place for earlier turns.
    chat = read_row(row | {"response": 0})
    continuation = read_row(row | {"completion": "b"}, expect_unread=["history"])

    assert texts_of(chat) == ["s", "q", "a", "q\n\nc", "0"]
    assert texts_of(continuation) == ["s\n\nc\n\nq", "b"]


@pytest.mark.parametrize(
    "row", [{"messages": [QUESTION, ANSWER], "question": "q"}, {"prompt": [QUESTION], "completion": [ANSWER]}]
)
def test_context_beside_turns_follows_the_question_without_repeating_it(row: Row) -> None:
    assert texts_of(read_row(row | {"Context": ["b", "q", "c"]})) == ["q\n\nb\n\nc", "a"]
    assert read_row(row | {"context": "q"}).turns == (QUESTION, ANSWER)
    assert read_row(row | {"context": [QUESTION]}, expect_unread=["context"]).turns == (QUESTION, ANSWER)


def template_without_role(role: str) -> str:
    return CHATML_WITH_TOOLS_AND_REASONING.replace("in messages", f"in messages if m.role != '{role}'")


@pytest.mark.parametrize(
    ("template", "dropped"),
    [
        pytest.param(CHATML_WITH_TOOLS_AND_REASONING, [], id="shows everything"),
        pytest.param(CHATML, ["tool calls", "reasoning", "descriptions of tools"], id="shows only content"),
        pytest.param(template_without_role("tool"), ["tool results"], id="skips tools' turns"),
        pytest.param(template_without_role("system"), ["system prompts"], id="skips system turns"),
    ],
)
def test_content_that_a_template_drops_is_reported(template: str, dropped: list[str], tmp_path: Path) -> None:
    check_against_model = ModelCheck(write_chat_tokenizer(tmp_path, template))

    remarks = check_against_model(read_row(OPENAI_ROW))

    expected = [f"conversations whose {content} the chat template leaves out" for content in dropped]
    assert [remark.what for remark in remarks] == expected


def test_keys_that_differ_in_every_row_and_many_files_give_few_lines() -> None:
    rows = [{"text": "a", f"key{number}": 1} for number in range(100)]
    paths = [f"/data/{number}/a.jsonl" for number in range(30)]
    remarks = Remarks()

    # The first file is read twice, which must not count twice.
    for path in [*paths, paths[0]]:
        list(documents(make_file(rows, "a.jsonl"), path, remarks=remarks))

    assert len(remarks.lines) == 20 + 1  # a line for each of twenty files, and one for the rest
    assert not remarks.anonymous_lines
    # Forty keys are counted by name, and the other sixty together.
    assert remarks.lines[0].startswith("0/a.jsonl: fields that are not read: '...' in 60 rows, 'key0' in 1 row")


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """A data folder whose policy labels all JSON lines."""
    folder = tmp_path / "data"
    folder.mkdir()
    (folder / "policy.toml").write_text(PRIVATE_TEXT_POLICY.replace("*.txt", "*.jsonl"))
    return folder


def test_commands_and_peers_give_the_same_warnings(data: Path, tmp_path: Path) -> None:
    model = write_chat_tokenizer(tmp_path / "model", CHATML)
    chats = [{"messages": [*make_turns(text), ANSWER | {"thinking": "r"}], "Ward": 7} for text in "abc"]
    texts = [{"text": f"<|im_start|>{text}", "messages": [QUESTION, ANSWER]} for text in "abc"]
    write_json_lines(data / "a.jsonl", chats)
    write_json_lines(data / "b.jsonl", texts)
    state = tmp_path / "state"
    tokenizer, boundary = read_vocabulary(model)
    anonymous_warnings = list[str]()
    owners_warnings = list[str]()

    own.packed_text(
        make_trainer_data(data, state),
        own.create_copy_folder(state, data),
        TokenizerEncoding(tokenizer, boundary),
        tokenizer="a",
        progress=lambda _: None,
        warn=anonymous_warnings.append,
        tokenizer_folder=model,
        tell_owner=owners_warnings.extend,
    )

    without_remedies = [warning.partition(";")[0] for warning in owners_warnings]
    assert sorted(without_remedies) == [
        "a.jsonl: fields that are not read: 'Ward' in 3 rows",
        "b.jsonl: the field 'text' is read, and not the conversation beside it: 'messages' in 3 rows",
        "conversations whose reasoning the chat template leaves out: 3 in a.jsonl",
        "rows that spell the model's special tokens, which are learnt as letters: 3 in b.jsonl",
    ]
    # Only the owner of the text learns the names of its files and fields.
    assert anonymous_warnings
    assert "jsonl" not in "".join(anonymous_warnings)
    assert "Ward" not in "".join(anonymous_warnings)
    for command in (["data", "show"], ["corpus", "pack", "--out", tmp_path / "out"]):
        report = json.loads(tapestry(*command, data, "--tokenizer", model, "--json"))
        assert sorted(report["warnings"]) == sorted(owners_warnings)


def test_skipped_conversations_are_counted_for_each_file(data: Path, tmp_path: Path) -> None:
    refusing_template = "{% if messages[0].content == 'no' %}{{ raise_exception('never') }}{% endif %}" + CHATML
    model = write_chat_tokenizer(tmp_path / "model", refusing_template)
    for name, count in {"a.jsonl": 2, "b.jsonl": 1}.items():
        skipped_rows = [conversation_row("no", name), conversation_row("unanswered")] * count
        write_json_lines(data / name, [conversation_row("q", name), *skipped_rows])

    for command in (["data", "show"], ["corpus", "pack", "--out", tmp_path / "out"]):
        output = run_command(*command, data, "--tokenizer", model).output

        unwrapped = " ".join(output.split())
        assert "refuses their turns: 3 (2 in a.jsonl, 1 in b.jsonl" in unwrapped
        assert "have no answer: 3 (2 in a.jsonl, 1 in b.jsonl" in unwrapped


def test_a_picture_in_base64_within_a_conversation_is_reported() -> None:
    row = {"instruction": "Draw a loom.", "output": "![a loom](data:image/png;base64,QSBsb29t)"}
    remarks = list[Remark]()

    conversation_of(row, where="a row", notes=remarks)

    (remark,) = remarks
    assert "base64" in remark.what
