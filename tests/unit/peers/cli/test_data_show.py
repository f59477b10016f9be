"""`tapestry data show` tells the owner of a data folder what a peer would train on, before any run.

The folder's policy gives each data set a *label*. "open" text has no restrictions, "sovereign" text may be used only in
its country of residency, and updates from "private" text leave only under protection, such as a secure sum ("secagg").
"""

import os
import pty
import subprocess
import sys
from pathlib import Path

import pytest

from tests.command_line import tapestry
from tests.unit.peers.cli.invoking import USAGE_ERROR, run_for_json

POLICY = """version = 2

[[dataset]]
name = "debates"
files = ["*.txt", "*.jsonl"]
field = "body"
licence = "CC0-1.0"
language = "de"
uses = ["shared-base"]
{first_settings}

[[dataset]]
name = "held out"
files = ["held/*"]
licence = "CC0-1.0"
language = "de"
uses = ["{second_use}"]
{second_settings}
"""
TEXT_WITH_ESCAPE = "red \x1b[31m text\n"
NAME_WITH_ESCAPE = "\x1b]0;title\x07.png"


def label_as(label: str, *, residency: str = "DE", privacy: str | None = None) -> str:
    """Return the lines of a policy that restrict one data set."""
    lines = f'label = "{label}"\nresidency = "{residency}"'
    if privacy is not None:
        lines += f'\nprivacy = "{privacy}"'
    return lines


def write_policy(data: Path, first: str, second: str, *, second_use: str = "shared-base") -> None:
    (data / "policy.toml").write_text(
        POLICY.format(first_settings=first, second_settings=second, second_use=second_use)
    )


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """A folder with two open files to train on, one for evaluation, and one that is no text."""
    write_policy(tmp_path, label_as("open"), label_as("open"), second_use="evaluation")
    (tmp_path / "a.txt").write_text(TEXT_WITH_ESCAPE)
    (tmp_path / "b.jsonl").write_text('{"body": "one", "from": "me@example.org"}\n{"body": "two"}\n')
    (tmp_path / "held").mkdir()
    (tmp_path / "held" / "c.txt").write_text("for scores\n")
    (tmp_path / NAME_WITH_ESCAPE).write_bytes(b"")
    return tmp_path


def test_show_lists_the_files_trained_on_and_those_left_out(data: Path) -> None:
    output = tapestry("data", "show", data)

    assert "  a.txt: debates, open, plain text, 15 bytes, 1 document\n" in output
    assert "  b.jsonl: debates, open, JSON lines, 58 bytes, 2 documents\n" in output
    assert "and scores on\n  held/c.txt: held out" in output
    assert "  ?]0;title?.png: no known data format\n" in output
    assert output.endswith("2 files, 3 documents, 23 bytes of text\n")


def test_json_output_lists_files_and_totals(data: Path) -> None:
    report = run_for_json("data", "show", data, "--text")

    files = report["files"]
    assert [file["path"] for file in files] == ["a.txt", "b.jsonl"]
    assert [file["label"] for file in files] == ["open", "open"]
    assert [file["format"] for file in files] == ["plain text", "JSON lines"]
    assert [file["text"] for file in files] == [TEXT_WITH_ESCAPE, "one\ntwo\n"]
    assert report["left_out"] == [{"path": NAME_WITH_ESCAPE, "why": "no known data format"}]
    assert report["total"] == {"files": 2, "bytes": 15 + 58, "documents": 3, "conversations": 0, "text_bytes": 23}


def test_text_output_is_verbatim_but_escaped_on_a_terminal(data: Path) -> None:
    argv = [sys.executable, "-P", "-m", "peers", "data", "show", str(data), "--text"]

    in_pipe = subprocess.run(argv, capture_output=True, check=True).stdout.decode()
    screen, terminal = pty.openpty()
    subprocess.run(argv, stdout=terminal, check=True)
    on_terminal = os.read(screen, 10_000).decode().replace("\r\n", "\n")
    os.close(screen)
    os.close(terminal)

    assert in_pipe == "red \x1b[31m text\none\ntwo\n"
    assert on_terminal == "red \N{SYMBOL FOR ESCAPE}[31m text\none\ntwo\n"


def test_missing_paths_are_usage_errors(data: Path) -> None:
    assert "does not exist" in tapestry("data", "show", data / "nowhere", code=USAGE_ERROR)
    assert "does not exist" in tapestry("data", "show", data, "--policy", data / "nowhere", code=USAGE_ERROR)


def test_a_row_without_the_policys_field_is_refused(data: Path) -> None:
    (data / "b.jsonl").write_text('{"text": "another field"}\n')

    assert "b.jsonl, line 1: no field 'body'" in tapestry("data", "show", data, code=1)


def test_a_file_without_a_label_is_refused(data: Path) -> None:
    (data / "private.jsonl").write_text("{}")
    policy = data / "policy.toml"
    policy.write_text(policy.read_text().replace("*.jsonl", "b.jsonl"))

    assert "private.jsonl has no label" in tapestry("data", "show", data, code=1)


@pytest.mark.parametrize("options", [(), ("--text",), ("--json",)], ids=["list", "text", "json"])
def test_folder_without_text_is_refused(data: Path, options: tuple[str, ...]) -> None:
    (data / "a.txt").write_text("")
    (data / "b.jsonl").write_text('{"body": ""}\n')

    refusal = tapestry("data", "show", data, *options, code=1)

    assert "nothing to train on: there is no text in a.txt, b.jsonl" in refusal


def test_sovereign_data_of_two_countries_is_refused_because_no_peer_is_in_both(data: Path) -> None:
    write_policy(data, label_as("sovereign", residency="FR"), label_as("sovereign", residency="DE"))

    assert "DE and FR data may be used at home only" in tapestry("data", "show", data, code=1)


def test_data_that_demands_an_unavailable_protection_is_refused(data: Path) -> None:
    write_policy(data, label_as("open", privacy="enclave"), label_as("open"))

    assert "[privacy_missing]" in tapestry("data", "show", data, code=1)


def test_private_data_without_protection_gives_a_warning(data: Path) -> None:
    write_policy(data, label_as("private"), label_as("sovereign"))
    assert "no update leaves this peer: 'debates' is private" in tapestry("data", "show", data)

    write_policy(data, label_as("private", privacy="secagg"), label_as("sovereign"))
    assert "no update leaves" not in tapestry("data", "show", data)


def test_a_wrong_country_code_gives_a_warning(data: Path) -> None:
    write_policy(data, label_as("sovereign", residency="UK"), label_as("open"))

    assert "UK, the residency of 'debates', is no country's ISO 3166 code: write GB" in tapestry("data", "show", data)
