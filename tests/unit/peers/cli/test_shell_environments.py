"""Command lines are understood as people mean them, whatever shell or daemon starts the command."""

import subprocess
import sys
from pathlib import Path

import pytest

from peers.cli.output import _expand_home
from peers.models.model import build
from swarm.errors import ModelError


def test_tilde_is_expanded_after_an_equals_sign(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/somebody")
    assert _expand_home("--state=~/x") == "--state=/home/somebody/x"
    assert _expand_home("~/x") == "/home/somebody/x"
    for word in ("--state=x~/y", "~x", "--name=a=~/b", "--json", "a=~/b"):
        assert _expand_home(word) == word


def test_closed_standard_streams_are_replaced_before_a_file_takes_their_numbers(tmp_path: Path) -> None:
    script = (
        "from peers.cli import open_standard_streams as start; start(); import sys; "
        f"file = open({str(tmp_path / 'file')!r}, 'w'); print('lost'); print('lost', file=sys.stderr); "
        "file.write(str(file.fileno()))"
    )
    closed = 'exec "$0" -c "$1" <&- >&- 2>&-'
    done = subprocess.run(["/bin/sh", "-c", closed, sys.executable, script], check=False)
    assert done.returncode == 0
    assert int((tmp_path / "file").read_text()) > 2


def test_python_without_docstrings_is_named_as_the_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    class Flags:
        optimize = 2

    monkeypatch.setattr("peers.models.model.sys.flags", Flags)
    monkeypatch.setattr("peers.models.model.AutoConfig.for_model", lambda *words, **fields: 1 / 0)
    with pytest.raises(ModelError, match="-OO removes"):
        build('{"model_type": "llama"}')


@pytest.mark.parametrize("has_triton", [True, False])
def test_garbage_collection_at_exit_is_skipped_unless_triton_is_loaded(has_triton: bool) -> None:
    script = (
        "import atexit, gc, sys; from peers.cli import main; "
        "atexit.register(lambda: print(gc.get_freeze_count(), file=sys.stderr)); "
        + "sys.modules['triton'] = sys; gc.freeze(); " * has_triton
        + "main()"
    )
    done = subprocess.run([sys.executable, "-c", script, "--version"], capture_output=True, text=True, check=True)
    assert (int(done.stderr) == 0) == has_triton
