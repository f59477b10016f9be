"""`tapestry data show` as a person types it: its output and exit codes."""

import json
import os
import pty
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from peers.cli.app import app

POLICY = """version = 2

[[dataset]]
name = "debates"
files = ["*.txt", "*.jsonl"]
label = "open"
residency = "DE"
licence = "CC0-1.0"
language = "de"
uses = ["shared-base"]
field = "body"

[[dataset]]
name = "held out"
files = ["held/*"]
label = "open"
residency = "DE"
licence = "CC0-1.0"
language = "de"
uses = ["evaluation"]
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "held").mkdir()
    (tmp_path / "policy.toml").write_text(POLICY)
    (tmp_path / "a.txt").write_text("red \x1b[31m text\n")
    (tmp_path / "b.jsonl").write_text('{"body": "one", "from": "me@example.org"}\n{"body": "two"}\n')
    (tmp_path / "held" / "c.txt").write_text("for scores\n")
    (tmp_path / "\x1b]0;title\x07.png").write_bytes(b"")
    return tmp_path


def show(*words: object, code: int = 0) -> str:
    result = CliRunner().invoke(app, ["data", "show", *map(str, words)])
    assert result.exit_code == code, result.output
    return result.stderr if code else result.stdout


def test_show_lists_the_files_trained_on_and_those_left_out(folder: Path) -> None:
    text = show(folder)
    assert "  a.txt: debates, open, plain text, 15 bytes, 1 document\n" in text
    assert "  b.jsonl: debates, open, JSON lines, 58 bytes, 2 documents\n" in text
    assert "and scores on\n  held/c.txt: held out" in text
    assert "  ?]0;title?.png: no known data format\n" in text
    assert text.endswith("2 files, 3 documents, 23 bytes of text\n")


def test_json_output_lists_files_and_totals(folder: Path) -> None:
    document = json.loads(show(folder, "--json", "--text"))
    assert [(file["path"], file["label"], file["format"], file["text"]) for file in document["files"]] == [
        ("a.txt", "open", "plain text", "red \x1b[31m text\n"),
        ("b.jsonl", "open", "JSON lines", "one\ntwo\n"),
    ]
    assert document["left_out"] == [{"path": "\x1b]0;title\x07.png", "why": "no known data format"}]
    assert document["total"] == {"files": 2, "bytes": 73, "documents": 3, "conversations": 0, "text_bytes": 23}


def test_text_output_is_verbatim_but_escaped_on_a_terminal(folder: Path) -> None:
    command = [sys.executable, "-P", "-m", "peers", "data", "show", str(folder), "--text"]
    assert subprocess.run(command, capture_output=True, check=True).stdout == b"red \x1b[31m text\none\ntwo\n"
    ours, theirs = pty.openpty()
    with subprocess.Popen(command, stdout=theirs) as process:
        assert process.wait() == 0
    shown = os.read(ours, 10_000).decode()
    os.close(ours)
    os.close(theirs)
    assert shown.replace("\r\n", "\n") == "red \u241b[31m text\none\ntwo\n"


def test_refusals_exit_1_and_missing_paths_2(folder: Path) -> None:
    assert "does not exist" in show(folder / "nowhere", code=2)
    assert "does not exist" in show(folder, "--policy", folder / "nowhere", code=2)
    (folder / "b.jsonl").write_text('{"text": "another field"}\n')
    assert "b.jsonl, line 1: no field 'body'" in show(folder, code=1)
    (folder / "private.jsonl").write_text("{}")
    (folder / "policy.toml").write_text(POLICY.replace("*.jsonl", "b.jsonl"))
    assert "private.jsonl has no label" in show(folder, code=1)


def test_folder_without_text_is_refused(folder: Path) -> None:
    (folder / "a.txt").write_text("")
    (folder / "b.jsonl").write_text('{"body": ""}\n')
    for words in ((), ("--text",), ("--json",)):
        assert "nothing to train on: there is no text in a.txt, b.jsonl" in show(folder, *words, code=1)


def test_data_that_no_peer_may_train_on_is_refused_before_any_run(folder: Path) -> None:
    def policy(first: str, second: str) -> str:
        one, two = POLICY.split('name = "held out"')
        two = two.replace('["evaluation"]', '["shared-base"]')
        return one.replace('label = "open"', first) + 'name = "held out"' + two.replace('label = "open"', second)

    (folder / "policy.toml").write_text(
        policy('label = "sovereign"', 'label = "sovereign"').replace('residency = "DE"', 'residency = "FR"', 1)
    )
    assert "DE and FR data may be used at home only" in show(folder, code=1)
    (folder / "policy.toml").write_text(policy('label = "open"\nprivacy = "enclave"', 'label = "open"'))
    assert "[privacy_missing]" in show(folder, code=1)
    (folder / "policy.toml").write_text(policy('label = "private"', 'label = "sovereign"'))
    assert "no update leaves this peer: 'debates' is private" in show(folder)
    (folder / "policy.toml").write_text(policy('label = "private"\nprivacy = "secagg"', 'label = "sovereign"'))
    assert "no update leaves" not in show(folder)
    (folder / "policy.toml").write_text(policy('label = "sovereign"', 'label = "open"').replace('"DE"', '"UK"', 1))
    assert "UK, the residency of 'debates', is no country's ISO 3166 code: write GB" in show(folder)
