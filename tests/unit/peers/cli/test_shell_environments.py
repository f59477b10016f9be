"""`tapestry` copes with the ways in which shells and daemons start it, and ends without needless delay."""

import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from peers.cli import _limit_busy_waiting
from peers.cli.output import _expand_home
from peers.models.model import build
from swarm.errors import ModelError

STDERR_DESCRIPTOR = 2
OPEN_FILE_AND_PRINT_SCRIPT = """
import sys
from peers.cli import open_standard_streams

open_standard_streams()
with open(sys.argv[1], "w") as file:
    print("lost")
    print("lost", file=sys.stderr)
    file.write(str(file.fileno()))
"""
COUNT_FROZEN_OBJECTS_SCRIPT = """
import atexit, gc, sys
from peers.cli import main

atexit.register(lambda: print(gc.get_freeze_count(), file=sys.stderr))
{setup}
main()
"""
"""Runs `tapestry`, and prints at exit how many objects are frozen, and so exempt from the last garbage collection."""


@pytest.mark.parametrize(
    ("argument", "expanded"), [("--state=~/x", "--state=/home/somebody/x"), ("~/x", "/home/somebody/x")]
)
def test_tilde_is_expanded_also_after_an_equals_sign(
    argument: str, expanded: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", "/home/somebody")

    assert _expand_home(argument) == expanded


@pytest.mark.parametrize("argument", ["--state=x~/y", "~x", "--name=a=~/b", "--json", "a=~/b"])
def test_tilde_elsewhere_is_kept(argument: str) -> None:
    assert _expand_home(argument) == argument


def test_closed_standard_streams_are_replaced_before_a_file_takes_their_numbers(tmp_path: Path) -> None:
    with_closed_streams = ["/bin/sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh"]

    subprocess.run(
        [*with_closed_streams, sys.executable, "-c", OPEN_FILE_AND_PRINT_SCRIPT, tmp_path / "file"], check=True
    )

    files_descriptor = int((tmp_path / "file").read_text())
    assert files_descriptor > STDERR_DESCRIPTOR


def test_python_without_docstrings_is_named_as_the_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    # Imitate `python -OO`, under which transformers fails with an obscure error.
    monkeypatch.setattr("peers.models.model.sys.flags", SimpleNamespace(optimize=2))
    monkeypatch.setattr("peers.models.model.AutoConfig.for_model", Mock(side_effect=ZeroDivisionError))

    with pytest.raises(ModelError, match="-OO removes"):
        build('{"model_type": "llama"}')


def count_frozen_objects_at_exit(*, setup: str) -> int:
    argv = [sys.executable, "-c", COUNT_FROZEN_OBJECTS_SCRIPT.format(setup=setup), "--version"]
    return int(subprocess.run(argv, capture_output=True, text=True, check=True).stderr)


def test_the_slow_garbage_collection_at_exit_is_skipped() -> None:
    assert count_frozen_objects_at_exit(setup="") > 0


def test_garbage_is_collected_at_exit_if_triton_is_loaded() -> None:
    """Triton would report its frozen objects as leaks."""
    assert count_frozen_objects_at_exit(setup="sys.modules['triton'] = sys; gc.freeze()") == 0


@pytest.mark.parametrize(
    ("chosen", "spin_count"), [({}, "1000"), ({"GOMP_SPINCOUNT": "5"}, "5"), ({"OMP_WAIT_POLICY": "ACTIVE"}, None)]
)
def test_idle_threads_sleep_soon_unless_the_user_has_chosen_otherwise(
    chosen: dict[str, str], spin_count: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "environ", dict(chosen))

    _limit_busy_waiting()

    assert os.environ.get("GOMP_SPINCOUNT") == spin_count
