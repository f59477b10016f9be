"""`tapestry data show` counts the conversations in a data folder, and says which would be skipped or cut, and why."""

from pathlib import Path

import pytest

from peers.data.policy_help import suggested_policy
from tests.command_line import tapestry
from tests.unit.peers.cli.invoking import USAGE_ERROR, run_for_json
from tests.unit.peers.data.conversation_files import conversation_row, make_file
from tests.unit.peers.data.data_folder import write_data_folder
from tests.unit.peers.models.chat_tokenizers import write_chat_tokenizer

ROWS = [
    conversation_row("1", "2"),
    conversation_row("3"),  # it has no answer
    conversation_row("4" * 40, "5"),  # its question does not fit into 30 tokens
    conversation_row("6", "7", "8", "9" * 40),  # only its first answer fits into 30 tokens
]
CONVERSATION_FILE = {"a.jsonl": make_file(ROWS, "a.jsonl").getvalue()}


@pytest.fixture
def data(tmp_path: Path) -> Path:
    return write_data_folder(tmp_path / "data", CONVERSATION_FILE | {"b.txt": b"text\n"}, patterns=["*"])


def test_conversations_are_counted_and_the_first_without_an_answer_is_named(data: Path) -> None:
    lines = tapestry("data", "show", data).splitlines()

    assert lines[1].endswith(", 3 conversations")
    assert f"they have no answer: 1 (first: {data / 'a.jsonl'}, line 2)" in lines[-2]
    assert lines[-1].startswith("2 files, 1 document, 3 conversations, ")


def test_text_option_prints_each_turn_with_its_role(data: Path) -> None:
    assert tapestry("data", "show", data, "--text").startswith("user: 1\nassistant: 2\n\nuser: 44")


def test_with_a_tokenizer_it_counts_what_does_not_fit_the_sequence_length(data: Path, tmp_path: Path) -> None:
    tokenizer = write_chat_tokenizer(tmp_path / "model")

    report = run_for_json("data", "show", data, "--tokenizer", tokenizer, "--sequence-length", 30)

    assert report["conversations_by_cause"] == {"no_answer": 1, "too_long": 1, "cut_behind": 1}
    file = report["files"][0]
    assert file["conversations"] == 2
    assert file["skipped_rows"] == 2
    assert file["answer_tokens"] == 4  # "2" and "7", each with its end


def test_sequence_length_needs_a_tokenizer(data: Path) -> None:
    assert "--tokenizer" in tapestry("data", "show", data, "--sequence-length", 30, code=USAGE_ERROR)


def test_conversations_are_also_counted_in_a_packed_corpus(tmp_path: Path) -> None:
    data = write_data_folder(tmp_path / "open", CONVERSATION_FILE)
    tokenizer = write_chat_tokenizer(tmp_path / "model")
    tapestry("corpus", "pack", data, "--out", tmp_path / "packed", "--licence", "CC0-1.0", "--tokenizer", tokenizer)

    assert tapestry("data", "show", tmp_path / "packed").endswith("1 file, 3 conversations\n")


def test_a_folder_without_any_answer_is_refused_with_the_count(tmp_path: Path) -> None:
    write_data_folder(tmp_path, {"a.csv": b"instruction,output\nWhy?,\n"}, patterns=["*"])

    refusal = tapestry("data", "show", tmp_path, code=1)

    assert "they have no answer: 1" in " ".join(refusal.split())


def test_a_field_of_text_beside_a_conversation_is_pointed_out(tmp_path: Path) -> None:
    write_data_folder(tmp_path, {"a.csv": b"instruction,output,text\n1,2,3\n"})
    policy = suggested_policy(tmp_path, "DE")

    (tmp_path / "policy.toml").write_text(policy)
    assert 'set field = "messages"' in tapestry("data", "show", tmp_path)

    # Following that advice reads the conversation instead of the text.
    (tmp_path / "policy.toml").write_text(policy + '\nfield = "messages"')
    assert tapestry("data", "show", tmp_path, "--text") == "user: 1\nassistant: 2\n\n"
