"""`tapestry data show` on files of conversations."""

import json
from pathlib import Path

from peers.data.policy_help import suggested_policy
from tests.unit.peers.data.conversations import turns, written
from tests.unit.peers.data.data_folder import fill, run
from tests.unit.peers.models.chat_tokenizers import write_chat_tokenizer

_LISTS = (turns("1", "2"), turns("3"), turns("4" * 40, "5"), turns("6", "7", "8", "9" * 40))
CHATS = written([{"messages": each} for each in _LISTS], "a.jsonl").getvalue()


def test_conversations_are_counted_and_those_that_are_lost_are_named(tmp_path: Path) -> None:
    folder = fill(tmp_path / "data", {"a.jsonl": CHATS, "b.txt": b"text\n"}, "*")
    lines = run("data", "show", folder)[0].splitlines()
    assert lines[1].endswith(", 3 conversations")
    assert lines[-1].startswith("2 files, 1 document, 3 conversations, ")
    assert f"they have no answer: 1 (first: {folder / 'a.jsonl'}, line 2)" in lines[-2]
    assert run("data", "show", folder, "--text")[0].startswith("user: 1\nassistant: 2\n\nuser: 44")
    tried = ("--tokenizer", write_chat_tokenizer(tmp_path / "model"), "--sequence-length", 30)
    shown = json.loads(run("data", "show", folder, *tried, "--json")[0])
    assert shown["conversations_by_cause"] == {"no_answer": 1, "too_long": 1, "cut_behind": 1}
    assert [shown["files"][0][key] for key in ("conversations", "skipped_rows", "answer_tokens")] == [2, 2, 4]
    assert "--tokenizer" in run("data", "show", folder, *tried[2:], code=2)[1]
    run(
        "corpus",
        "pack",
        fill(tmp_path / "open", {"a.jsonl": CHATS}),
        "--out",
        tmp_path / "packed",
        "--licence",
        "CC0-1.0",
        *tried[:2],
    )
    assert run("data", "show", tmp_path / "packed")[0].endswith("1 file, 3 conversations\n")


def test_a_folder_without_any_answer_is_refused_with_the_count(tmp_path: Path) -> None:
    fill(tmp_path, {"a.csv": b"instruction,output\nWhy?,\n"}, "*")
    assert "they have no answer: 1" in " ".join(run("data", "show", tmp_path, code=1)[1].split())


def test_a_field_of_text_beside_a_conversation_is_pointed_out(tmp_path: Path) -> None:
    fill(tmp_path, {"a.csv": b"instruction,output,text\n1,2,3\n"})
    policy = suggested_policy(tmp_path, "DE")
    (tmp_path / "policy.toml").write_text(policy)
    assert 'set field = "messages"' in run("data", "show", tmp_path)[0]
    (tmp_path / "policy.toml").write_text(policy + '\nfield = "messages"')
    assert run("data", "show", tmp_path, "--text")[0] == "user: 1\nassistant: 2\n\n"
