"""Ctrl+C may end a node while its trainer's sandbox is still being built."""

import socket
import subprocess
import sys
from pathlib import Path

from swarm.sandbox.start import Scratch, start_sandboxed


def test_launcher_does_not_fail_if_its_node_is_already_gone(tmp_path: Path) -> None:
    node, trainer = socket.socketpair()
    node.close()
    with trainer, (tmp_path / "shared").open("wb") as shared:
        fds = {"control_fd": trainer.fileno(), "shared_fd": shared.fileno()}
        streams = {"output": subprocess.DEVNULL, "errors": subprocess.PIPE}
        command = [sys.executable, "-c", ""]
        process = start_sandboxed(command, programs=(), data=(), scratch=Scratch(tmp_path), **fds, **streams)
    assert (process.communicate()[1][-50:], process.returncode) == (b"", 0)
