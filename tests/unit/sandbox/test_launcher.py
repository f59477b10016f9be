"""The launcher of a sandboxed program: exit codes, signals, clean-up, and what it reports to the node.

The *launcher* is the process that a node starts in place of its trainer. It builds the sandbox, reports the level of
isolation that it has reached, and runs the program as its descendant.
"""

import errno
import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from swarm.sandbox import launcher, levels
from tests.processes.commands import is_alive, wait_for
from tests.unit.sandbox.launch import SandboxResult, build_node_command, run_in_sandbox

LIMIT_S = 30.0
# States of a process in /proc/PID/stat.
STOPPED = "T"
SLEEPING = "S"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "data").mkdir()
    return tmp_path


def run_script(folder: Path, script: str, **options: object) -> SandboxResult:
    return run_in_sandbox(folder, ["/bin/sh", "-c", script], **options)


def list_descendants(pid: int) -> list[int]:
    descendants: list[int] = []
    for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
        descendants.append(int(child))
        descendants += list_descendants(int(child))
    return descendants


def read_name(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/comm").read_text().strip()
    except FileNotFoundError, ProcessLookupError:  # it has ended before the file was opened, or just after
        return ""


def read_state(pid: int) -> str:
    _, _, fields_after_name = Path(f"/proc/{pid}/stat").read_text().rpartition(")")
    return fields_after_name.split()[0]


def wait_for_state(pids: list[int], state: str) -> None:
    wait_for(f"state {state}", lambda: all(read_state(pid) == state for pid in pids), LIMIT_S)


@dataclass
class RunningSandbox:
    node: subprocess.Popen[bytes]
    launcher_pid: int
    pids: list[int]
    """The launcher and all its descendants."""

    def wait_until_all_have_ended(self) -> None:
        wait_for("the end of all", lambda: not any(is_alive(pid) for pid in self.pids), LIMIT_S)

    def read_exit_code(self) -> int:
        """Return the launcher's exit code, as the node saw it."""
        assert self.node.stdout is not None
        return json.loads(self.node.stdout.read())["exit_code"]


@contextmanager
def start_sleeping_program(folder: Path, **options: object) -> Iterator[RunningSandbox]:
    """Start a shell with two sleeping children in the sandbox, and wait until both run."""
    command = build_node_command(["/bin/sh", "-c", "sleep 600 & sleep 601"], scratch=folder / "it", **options)
    with subprocess.Popen(command, stdout=subprocess.PIPE) as node:
        assert node.stdout is not None
        launcher_pid = int(node.stdout.readline())

        def are_both_sleeping() -> bool:
            names = [read_name(pid) for pid in list_descendants(launcher_pid)]
            return names.count("sleep") == 2

        try:
            wait_for("the confined program", are_both_sleeping, LIMIT_S)
            yield RunningSandbox(node, launcher_pid, pids=[launcher_pid, *list_descendants(launcher_pid)])
        finally:
            node.kill()


@pytest.mark.parametrize(
    ("script", "exit_code"),
    [
        ("exit 0", 0),
        ("exit 7", 7),
        ("kill -KILL $$", -signal.SIGKILL),
        ("kill -SEGV $$", -signal.SIGSEGV),
        pytest.param("sleep 600 & exit 3", 3, id="an orphan does not delay the exit"),
    ],
)
def test_launcher_exits_with_the_programs_code(folder: Path, script: str, exit_code: int) -> None:
    result = run_script(folder, script)

    assert result.exit_code == exit_code
    assert result.stderr == ""
    assert result.report is not None
    assert result.report["t"] == "Confined", "this tag is the type of the launcher's message"


def test_orphans_end_without_a_pid_namespace_too(folder: Path) -> None:
    """The node reads standard error to its end, so a surviving orphan would make this test time out."""
    result = run_script(folder, "sleep 600 & exit 3", highest=levels.NONE)

    assert result.isolation == levels.NONE
    assert result.exit_code == 3


def test_proc_is_that_of_the_programs_own_pid_namespace(folder: Path) -> None:
    compare_own_pid_with_proc = 'read pid rest < /proc/self/stat; test "$pid" = $$'

    result = run_script(folder, compare_own_pid_with_proc, failing_calls={"mount": errno.EPERM})

    assert result.exit_code == 0
    assert result.stderr == ""


def test_a_program_that_cannot_be_started_is_named(folder: Path) -> None:
    result = run_in_sandbox(folder, ["/no/such/program"])

    assert result.exit_code == 1
    assert result.stderr == "tapestry-cause: cannot start /no/such/program: No such file or directory\n"


def test_a_variable_can_be_withheld(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The stand-in node withholds the variable SECRET."""
    monkeypatch.setenv("SECRET", "xxx")
    monkeypatch.setenv("OTHER", "xx")

    result = run_script(folder, 'test -z "$SECRET" && test "$OTHER" = xx')

    assert result.exit_code == 0


def test_terminal_signals_do_not_reach_the_program(folder: Path) -> None:
    result = run_script(folder, "kill -INT $$; kill -TERM $$; exit 5")

    assert result.exit_code == 5


@pytest.mark.parametrize("level", [levels.CONFINED, levels.NONE])
def test_no_process_outlives_the_launcher(folder: Path, level: str) -> None:
    with start_sleeping_program(folder, highest=level) as sandbox:
        os.kill(sandbox.launcher_pid, signal.SIGKILL)

        sandbox.wait_until_all_have_ended()
        assert sandbox.read_exit_code() == -signal.SIGKILL


def test_no_process_outlives_a_suspended_launcher(folder: Path) -> None:
    with start_sleeping_program(folder, highest=levels.FILTERED) as sandbox:
        os.kill(sandbox.launcher_pid, signal.SIGTSTP)
        wait_for_state(sandbox.pids, STOPPED)

        os.kill(sandbox.launcher_pid, signal.SIGKILL)

        sandbox.wait_until_all_have_ended()
        assert sandbox.read_exit_code() == -signal.SIGKILL


def test_no_process_outlives_the_node(folder: Path) -> None:
    with start_sleeping_program(folder, highest=levels.CONFINED) as sandbox:
        sandbox.node.kill()

        sandbox.wait_until_all_have_ended()


def test_program_is_suspended_and_resumed_with_its_launcher(folder: Path) -> None:
    """The program is in a session of its own, where no terminal reaches it, so the launcher must pass Ctrl+Z on."""
    with start_sleeping_program(folder) as sandbox:
        program_pids = [pid for pid in sandbox.pids if read_name(pid) in ("sh", "sleep")]
        assert len(program_pids) == 3

        # The launcher stops last. Like a shell, the test continues it only after that.
        os.kill(sandbox.launcher_pid, signal.SIGTSTP)
        wait_for_state([*program_pids, sandbox.launcher_pid], STOPPED)

        os.kill(sandbox.launcher_pid, signal.SIGCONT)
        wait_for_state([*program_pids, sandbox.launcher_pid], SLEEPING)


@pytest.mark.parametrize(
    ("failed_levels", "level", "explanation"),
    [
        ({}, levels.CONFINED, "all is well"),
        ({levels.CONFINED: "no Landlock"}, levels.NAMESPACES, "no Landlock"),
        ({levels.FILTERED: "no filter", levels.CONFINED: "no Landlock"}, levels.NONE, "no filter; no Landlock"),
        ({levels.NETWORK_NAMESPACE: "no namespace"}, levels.FILTERED, "no namespace"),
    ],
)
def test_isolation_level_is_reached_only_if_all_lower_ones_are(
    failed_levels: dict[str, str], level: str, explanation: str
) -> None:
    assert levels.level_reached(failed_levels, done="all is well") == (level, explanation)


def test_level_satisfies_demands_for_itself_and_for_weaker_levels() -> None:
    for required_rank, required in enumerate(levels.LADDER):
        for reached_rank, reached in enumerate(levels.LADDER):
            assert levels.is_enough(reached, required) == (reached_rank >= required_rank)


def test_open_descriptors_are_found_including_high_ones() -> None:
    stderr_fd = 2
    high_fd = 900

    os.dup2(stderr_fd, high_fd)
    assert {stderr_fd, high_fd} <= launcher._open_descriptors()

    os.close(high_fd)
    assert high_fd not in launcher._open_descriptors()
