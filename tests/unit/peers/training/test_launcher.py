"""With several GPUs, a launcher runs one process (*rank*) for each. They end together, and it names the cause."""

import os
import sys

import pytest

from peers.training import launcher
from peers.training.launcher import NODE_GONE, Launch, run_ranks
from swarm.diloco.ranks import BOARD_VARIABLE, WAITING
from swarm.errors import DeviceError
from swarm.platform.memory import make_shared_fd
from tests.long import LONG

SLEEP = "time.sleep(60)"


def run_two_ranks(*, rank_0: str = SLEEP, rank_1: str) -> int:
    """Launch two ranks that each run one line of Python, and return the launcher's exit code."""
    program = f"""
import os, signal, sys, time
if os.environ['RANK'] == '0':
    {rank_0}
else:
    {rank_1}
"""
    shared_fd = make_shared_fd()
    control_fd = make_shared_fd()
    launch = Launch(ranks=2, threads=1, control_fd=control_fd, shared_fd=shared_fd)
    try:
        return run_ranks(launch, [sys.executable, "-c", program])
    finally:
        os.close(shared_fd)
        os.close(control_fd)


def test_launcher_succeeds_if_all_ranks_do() -> None:
    assert run_two_ranks(rank_0="pass", rank_1="pass") == 0


def test_a_ranks_warnings_reach_the_launchers_output(capfd: pytest.CaptureFixture[str]) -> None:
    run_two_ranks(rank_0="import warnings; warnings.warn('the rate is too high')", rank_1="pass")

    assert "the rate is too high" in capfd.readouterr().out


@LONG
@pytest.mark.parametrize(
    ("fatal_line", "message"),
    [
        ("os.kill(os.getpid(), signal.SIGKILL)", r"rank 1 of the trainer's 2 was killed \(SIGKILL\)"),
        ("sys.exit('tapestry-cause: no room')", "rank 1 of the trainer's 2: no room"),
    ],
    ids=["killed", "exits with a cause"],
)
def test_a_rank_that_dies_ends_the_others_and_is_named(fatal_line: str, message: str) -> None:
    with pytest.raises(DeviceError, match=message):
        run_two_ranks(rank_1=fatal_line)


def test_a_node_that_has_ended_is_no_fault_of_a_rank() -> None:
    """A rank that finds its node gone exits with this code, which the launcher passes on without an error."""
    assert run_two_ranks(rank_1=f"sys.exit({NODE_GONE})") == NODE_GONE


@LONG
def test_a_rank_that_hangs_is_named_and_one_that_waits_is_not(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(launcher, "HANGS_AFTER_S", 6.0)
    # The board is a shared file in which each rank notes its state. Rank 0 notes that it waits for the other.
    mark_as_waiting = f"os.pwrite(int(os.environ['{BOARD_VARIABLE}']), bytes([{WAITING}]), 0)"

    with pytest.raises(DeviceError, match=r"rank 1 of the trainer's 2 hangs.*restart the machine"):
        run_two_ranks(rank_0=f"{mark_as_waiting}; {SLEEP}", rank_1="os.kill(os.getpid(), signal.SIGSTOP)")
