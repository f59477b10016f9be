"""Ctrl+C may end a node while the launcher is still building its trainer's sandbox."""

import socket
import subprocess
import sys
from pathlib import Path

from swarm.sandbox.start import Scratch, start_sandboxed


def test_launcher_does_not_fail_if_its_node_is_already_gone(tmp_path: Path) -> None:
    node_socket, trainer_socket = socket.socketpair()
    node_socket.close()

    with trainer_socket, (tmp_path / "shared").open("wb") as shared_file:
        launcher = start_sandboxed(
            [sys.executable, "-c", ""],
            programs=(),
            data=(),
            scratch=Scratch(tmp_path),
            control_fd=trainer_socket.fileno(),
            shared_fd=shared_file.fileno(),
            output=subprocess.DEVNULL,
            errors=subprocess.PIPE,
        )
    _, stderr = launcher.communicate()

    assert stderr == b""
    assert launcher.returncode == 0
