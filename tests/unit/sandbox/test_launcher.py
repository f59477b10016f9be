"""The launcher of a sandboxed program: exit codes, signals, clean-up, and what it reports to the node."""

import errno
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from swarm.sandbox import launcher, levels
from tests.processes.commands import is_alive, wait_for
from tests.unit.sandbox.launch import HERE, start_one

LIMIT_S = 30.0


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "data").mkdir()
    return tmp_path


@pytest.mark.parametrize(
    ("script", "code"),
    [
        ("exit 0", 0),
        ("exit 7", 7),
        ("kill -KILL $$", -signal.SIGKILL),
        ("kill -SEGV $$", -signal.SIGSEGV),
        # Orphans end as well, whatever they wait for.
        ("sleep 600 & exit 3", 3),
    ],
)
def test_launcher_exits_with_the_programs_code(folder: Path, script: str, code: int) -> None:
    reported, ended, errors = start_one(folder, "it", ["/bin/sh", "-c", script])
    assert (reported["t"], ended, errors) == ("Confined", code, "")


def test_orphans_end_without_a_pid_namespace_too(folder: Path) -> None:
    """The test reads standard error to its end, and an orphan would hold it."""
    reported, code, _ = start_one(folder, "it", ["/bin/sh", "-c", "sleep 600 & exit 3"], highest=levels.NONE)
    assert (reported["isolation"], code) == (levels.NONE, 3)


def test_proc_is_that_of_the_programs_own_pid_namespace(folder: Path) -> None:
    script = 'read pid rest < /proc/self/stat; test "$pid" = $$'
    assert start_one(folder, "it", ["/bin/sh", "-c", script], {"mount": errno.EPERM})[1:] == [0, ""]


def test_a_program_that_cannot_be_started_is_named(folder: Path) -> None:
    _, code, errors = start_one(folder, "it", ["/no/such/program"])
    assert (code, errors) == (1, "tapestry-cause: cannot start /no/such/program: No such file or directory\n")


def test_a_variable_can_be_withheld(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SECRET", "xxx")
    monkeypatch.setenv("OTHER", "xx")
    _, code, _ = start_one(folder, "it", ["/bin/sh", "-c", "exit ${#SECRET}${#OTHER}"])
    assert code == 2


def test_terminal_signals_do_not_reach_the_program(folder: Path) -> None:
    _, code, _ = start_one(folder, "it", ["/bin/sh", "-c", "kill -INT $$; kill -TERM $$; exit 5"])
    assert code == 5


@pytest.mark.parametrize(
    ("victim", "highest"),
    [
        ("launcher", levels.CONFINED),
        ("starter", levels.CONFINED),
        ("launcher", levels.NONE),
        ("stopped", levels.FILTERED),
    ],
)
def test_no_process_outlives_the_launcher_or_its_parent(folder: Path, victim: str, highest: str) -> None:
    asked = {
        "more": {"highest": highest},
        "command": ["/bin/sh", "-c", "sleep 600 & sleep 601"],
        "data": [],
        "scratch": str(folder / "it"),
        "programs": [],
        "required": levels.NONE,
        "absent": {},
    }
    argv = [sys.executable, str(HERE / "start_one.py"), json.dumps(asked)]
    with subprocess.Popen(argv, stdout=subprocess.PIPE) as starter:
        assert starter.stdout is not None
        launcher = int(starter.stdout.readline())
        family: list[int] = []

        def is_up() -> bool:
            family[:] = [launcher, *_below(launcher)]
            return sum(_name(pid) == "sleep" for pid in family) == 2

        wait_for("the confined program", is_up, LIMIT_S)
        if victim == "stopped":
            os.kill(launcher, signal.SIGTSTP)
            wait_for("all to stop", lambda: {_state(pid) for pid in family} == {"T"}, LIMIT_S)
        os.kill(starter.pid if victim == "starter" else launcher, signal.SIGKILL)
        wait_for("the end of all", lambda: not any(is_alive(pid) for pid in family), LIMIT_S)
        if victim != "starter":
            assert json.loads(starter.stdout.read())[1] == -signal.SIGKILL


def test_program_is_suspended_and_resumed_with_its_launcher(folder: Path) -> None:
    """The program is in a session of its own, where no terminal reaches it."""
    asked = {
        "command": ["/bin/sh", "-c", "sleep 600 & sleep 601"],
        "data": [],
        "scratch": str(folder / "it"),
        "programs": [],
        "required": levels.NONE,
        "absent": {},
    }
    argv = [sys.executable, str(HERE / "start_one.py"), json.dumps(asked)]
    with subprocess.Popen(argv, stdout=subprocess.PIPE) as starter:
        assert starter.stdout is not None
        launcher = int(starter.stdout.readline())

        def states() -> list[str]:
            return [_state(pid) for pid in (launcher, *_below(launcher)) if _name(pid) in ("sh", "sleep")]

        wait_for("the confined program", lambda: len(states()) == 3, LIMIT_S)
        for number, state in ((signal.SIGTSTP, "T"), (signal.SIGCONT, "S")):
            os.kill(launcher, number)
            wait_for(f"all in state {state}", lambda state=state: states() == [state] * 3, LIMIT_S)
            # A shell, too, continues a job only after it has stopped. The launcher stops last.
            wait_for("the launcher", lambda state=state: _state(launcher) == state, LIMIT_S)
        starter.kill()


def test_isolation_level_is_reached_only_if_all_lower_ones_are() -> None:
    assert levels.level_reached({}, "all") == (levels.CONFINED, "all")
    assert levels.level_reached({levels.CONFINED: "a"}, "all") == (levels.NAMESPACES, "a")
    assert levels.level_reached({levels.FILTERED: "no filter", levels.CONFINED: "a"}, "all") == (
        levels.NONE,
        "no filter; a",
    )
    assert levels.level_reached({levels.NETWORK_NAMESPACE: "b"}, "all") == (levels.FILTERED, "b")
    for number, required in enumerate(levels.LADDER):
        assert [levels.is_enough(reached, required) for reached in levels.LADDER] == [
            position >= number for position in range(len(levels.LADDER))
        ]


def _below(pid: int) -> list[int]:
    found: list[int] = []
    for line in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
        found += [int(line), *_below(int(line))]
    return found


def _name(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/comm").read_text().strip()
    except FileNotFoundError:
        return ""


def _state(pid: int) -> str:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


def test_open_descriptors_are_found_including_high_ones() -> None:
    high = 900
    os.dup2(2, high)
    assert {2, high} <= launcher._open_descriptors()
    os.close(high)
    assert high not in launcher._open_descriptors()
