"""Ranks end together, and the message names the rank that was the cause."""

import os
import sys

import pytest

from peers.training import launcher
from peers.training.launcher import NODE_GONE, Launch, run_ranks
from swarm.diloco.ranks import BOARD_VARIABLE, WAITING
from swarm.errors import DeviceError
from swarm.node.lifecycle.spawn import make_shared_fd
from tests.long import LONG

SLEEPS = "import time; time.sleep(60)"


def run(of_rank_1: str, of_rank_0: str = SLEEPS) -> int:
    """Two ranks; the exit code of the trainer."""
    program = f"import os, sys, signal\nif os.environ['RANK'] == '1':\n    {of_rank_1}\nelse:\n    {of_rank_0}"
    shared_fd = make_shared_fd()
    control_fd = make_shared_fd()
    try:
        return run_ranks(
            Launch(ranks=2, threads=1, control_fd=control_fd, shared_fd=shared_fd), [sys.executable, "-c", program]
        )
    finally:
        os.close(shared_fd)
        os.close(control_fd)


def test_launcher_succeeds_if_all_ranks_do() -> None:
    assert run("pass", "pass") == 0


@LONG
@pytest.mark.parametrize(
    ("end", "words"),
    [
        ("os.kill(os.getpid(), signal.SIGKILL)", r"rank 1 of the trainer's 2 was killed \(SIGKILL\)"),
        ("sys.exit('tapestry-cause: no room')", "rank 1 of the trainer's 2: no room"),
    ],
)
def test_a_rank_that_dies_ends_the_others_and_is_named(end: str, words: str) -> None:
    with pytest.raises(DeviceError, match=words):
        run(end)


def test_a_node_that_has_ended_is_no_fault_of_a_rank() -> None:
    assert run(f"sys.exit({NODE_GONE})") == NODE_GONE


@LONG
def test_a_rank_that_hangs_is_named_and_one_that_waits_is_not(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(launcher, "HANGS_AFTER_S", 6.0)
    waits = f"os.pwrite(int(os.environ['{BOARD_VARIABLE}']), bytes([{WAITING}]), 0); {SLEEPS}"
    with pytest.raises(DeviceError, match=r"rank 1 of the trainer's 2 hangs.*restart the machine"):
        run("os.kill(os.getpid(), signal.SIGSTOP)", waits)
