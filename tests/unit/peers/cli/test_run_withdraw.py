"""Tests the question with which `tapestry run withdraw` begins. `tests/simulated/features` tests the later steps."""

from pathlib import Path
from unittest.mock import Mock

import pytest
from typer.testing import Result

from peers.cli.run.visit import Outcome
from peers.data.contents import Contents, keep_contents
from peers.tools.cli import run_withdraw
from peers.tools.lineage.history import read_run
from swarm.net import invite
from swarm.sovereignty.withdrawn import read_withdrawn
from tests.unit.peers.cli.invoking import expect_usage_error, run_command
from tests.unit.peers.tools.lineage.state_folders import SECRET_NAME, write_state_folder


@pytest.fixture
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder of a peer whose data set "manuals" has two files, for a user at a terminal and without a network."""
    folder = tmp_path / "state"
    write_state_folder(folder, rounds=1, elements=600)
    (tmp_path / "a.txt").write_text("x" * 2_000)
    files = (("a.txt", "aa"), ("deleted.txt", "bb"))
    for name, its_files in (("manuals", files), (SECRET_NAME, ())):
        contents = Contents(source=name, version=f"digest of {name}", folder=str(tmp_path), files=its_files)
        keep_contents(folder, [contents])

    monkeypatch.setattr(invite, "decode", lambda text: Mock(run_id=read_run(folder, None).id))
    monkeypatch.setattr(run_withdraw, "should_ask", lambda yes: not yes)
    monkeypatch.setattr(run_withdraw, "visit_run", lambda *arguments: Outcome())
    return folder


def withdraw_manuals(state: Path, *options: str, answers: str = "", code: int = 0) -> Result:
    arguments = ("INVITE", "manuals", "--identity", "member.key", "--state", state)
    return run_command("run", "withdraw", *arguments, *options, stdin=answers, code=code)


def test_nothing_is_withdrawn_if_the_user_declines(state: Path) -> None:
    screen = withdraw_manuals(state, answers="n\n", code=1).stderr

    assert "the data set 'manuals': 2 files (a.txt, deleted.txt), 2.0 kB" in screen
    assert "already moved or deleted: 1 file" in screen
    assert "cannot be undone" in screen
    assert not read_withdrawn(state)
    assert (state / "residual").exists()


def test_repeated_command_asks_only_about_signing(state: Path) -> None:
    assert "stays withdrawn" in withdraw_manuals(state, answers="y\nn\n", code=1).stderr
    assert len(read_withdrawn(state)) == 1

    screen = withdraw_manuals(state, answers="y\n").stderr

    assert "withdraw it?" not in screen
    assert "sign this" in screen


@pytest.mark.parametrize("command", [("audit", "withdraw"), ("run", "withdraw", "INVITE", "--identity=member.key")])
def test_file_that_no_peer_has_read_is_refused(command: tuple[str, ...], state: Path, tmp_path: Path) -> None:
    other_file = tmp_path / "other.txt"
    other_file.write_text("somebody else's text")

    assert "no peer here has read the file" in expect_usage_error(*command, other_file, "--state", state)
    assert not read_withdrawn(state)


def test_yes_skips_both_questions(state: Path) -> None:
    assert "?" not in withdraw_manuals(state, "--yes").stderr
    assert len(read_withdrawn(state)) == 1
