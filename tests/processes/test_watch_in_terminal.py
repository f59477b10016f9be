"""Tests the real `tapestry watch` on a pseudo-terminal, whose screen is read back through the emulator pyte."""

import os
import pty
import signal
import struct
import subprocess
import termios
from contextlib import suppress
from fcntl import ioctl
from pathlib import Path

import pyte

from tests.processes.commands import COMMAND, LIMIT_S, unwrap
from tests.unit.telemetry.sample_run import make_privacy_spent_event, make_run_events, write_logs

COLUMNS = 150
LINES = 45
READ_BYTES = 65_536


def read_screen_until(controller: int, expected_texts: list[str]) -> str:
    """Feed a terminal's output to an emulator until its screen shows all these texts, and return the screen."""
    screen = pyte.Screen(COLUMNS, LINES)
    stream = pyte.ByteStream(screen)
    while True:
        stream.feed(os.read(controller, READ_BYTES))
        text = "\n".join(screen.display)
        if all(expected in text for expected in expected_texts):
            return text


def discard_output(controller: int) -> None:
    """Read a terminal until its process has closed it, so that the process never blocks while writing."""
    with suppress(OSError):
        while os.read(controller, READ_BYTES):
            pass


def test_watch_draws_in_a_terminal_and_q_quits(tmp_path: Path) -> None:
    # The logs tell of three peers in two regions, four rounds, one refused frame, and some spent privacy budget.
    logs = write_logs(tmp_path, [*make_run_events(), make_privacy_spent_event()])
    start_of_last_digest = f"{4:064x}"[:12]  # in these logs, a state's digest is its round's number
    controller, terminal = pty.openpty()
    ioctl(terminal, termios.TIOCSWINSZ, struct.pack("HHHH", LINES, COLUMNS, 0, 0))
    watch = subprocess.Popen(
        [*COMMAND, "watch", "--events", str(logs)],
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
        env={**os.environ, "TERM": "xterm-256color", "COLUMNS": str(COLUMNS), "LINES": str(LINES)},
        start_new_session=True,
    )
    os.close(terminal)
    try:
        signal.alarm(int(LIMIT_S))  # a read that never returns fails the test
        screen = unwrap(read_screen_until(controller, ["round 4", "3 peers", "asia", start_of_last_digest]))

        assert "ada" in screen
        assert "confined" in screen
        assert "1 frames refused" in screen
        assert "from \\ to" in screen  # the corner of the table of traffic between regions
        assert "ε 0.50 spent at most" in screen

        os.write(controller, b"q")
        discard_output(controller)
        assert watch.wait(LIMIT_S) == 0
    finally:
        signal.alarm(0)
        watch.kill()
        watch.wait()
        os.close(controller)
