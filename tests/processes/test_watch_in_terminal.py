"""`tapestry watch` itself, on a pseudo-terminal, read back through a terminal emulator."""

import os
import pty
import signal
import struct
import subprocess
import sys
import termios
from fcntl import ioctl
from pathlib import Path

import pyte

from tests.processes.commands import LIMIT_S
from tests.unit.telemetry.sample_run import make_privacy_spent_event, make_run_events, write_logs

COLUMNS = 150
LINES = 45


def test_watch_draws_in_a_terminal_and_q_quits(tmp_path: Path) -> None:
    folder = write_logs(tmp_path, [*make_run_events(), make_privacy_spent_event()])
    controller, terminal = pty.openpty()
    ioctl(terminal, termios.TIOCSWINSZ, struct.pack("HHHH", LINES, COLUMNS, 0, 0))
    watching = subprocess.Popen(
        [sys.executable, "-m", "peers", "watch", "--events", str(folder)],
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
        env={**os.environ, "TERM": "xterm-256color", "COLUMNS": str(COLUMNS), "LINES": str(LINES)},
        start_new_session=True,
    )
    os.close(terminal)
    screen = pyte.Screen(COLUMNS, LINES)
    stream = pyte.ByteStream(screen)
    try:
        signal.alarm(int(LIMIT_S))  # a read that never returns fails the test
        while not all(
            expected in "\n".join(screen.display) for expected in ("round 4", "3 peers", "asia", f"{4:064x}"[:12])
        ):
            stream.feed(os.read(controller, 65_536))
        text = " ".join(" ".join(screen.display).split())  # the folder's length decides where the title wraps
        assert "ada" in text
        assert "confined" in text
        assert "1 frames refused" in text
        assert "from \\ to" in text
        assert "ε 0.50 spent at most" in text
        os.write(controller, b"q")
        _drain(controller)
        assert watching.wait(LIMIT_S) == 0
    finally:
        signal.alarm(0)
        watching.kill()
        watching.wait()
        os.close(controller)


def _drain(controller: int) -> None:
    try:
        while os.read(controller, 65_536):
            pass
    except OSError:
        return  # the other end is closed
