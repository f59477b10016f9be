"""Commands that are printed for PowerShell, or typed on Windows."""

from types import SimpleNamespace

import pytest

from swarm.text import escaping


@pytest.fixture(autouse=True)
def on_windows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(escaping, "sys", SimpleNamespace(platform="win32"))


@pytest.mark.parametrize(
    ("word", "quoted"),
    [
        (r"C:\Users\ana\run-1", r"C:\Users\ana\run-1"),
        (r"C:\Łódź 日本", r'"C:\Łódź 日本"'),
        ("O'Neill&co;(x)", '"O\'Neill&co;(x)"'),
        ("@a,b", '"@a,b"'),
        ("$(calc)'\u2019", "'$(calc)''\u2019\u2019'"),
        ("a\u201d;calc", "'a\u201d;calc'"),
        ("a\x1b$b", '"a$([char]0x001b)$([char]0x0024)b"'),
    ],
)
def test_a_word_stays_text(word: str, quoted: str) -> None:
    assert escaping.shell_word(word) == quoted


def test_only_a_quoted_program_gets_the_call_operator() -> None:
    assert escaping.shell_program(r"C:\Python\python.exe") == r"C:\Python\python.exe"
    assert escaping.shell_program(r"C:\Program Files\python.exe") == r'& "C:\Program Files\python.exe"'


def test_a_typed_command_keeps_its_backslashes() -> None:
    assert escaping.split_command(r'python .\train.py "C:\my text"') == ["python", r".\train.py", r"C:\my text"]
