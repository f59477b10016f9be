"""Starts Python processes by forking them from a server that has already imported slow libraries, such as torch.

Unlike with `multiprocessing`, a process is started by an ordinary command, so the code under test can start it too.
That command runs `client.py`, which stands in for the forked process. Of signals, only the client's death reaches the
process, and a sandbox around the client does not. This works only on Linux.
"""

import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager

from tests.paths import ROOT
from tests.unit.fork_server import client


@contextmanager
def start_fork_server(*libraries: str) -> Iterator[list[str]]:
    """Yield a command that works like `python -m`, and whose processes find these libraries already imported."""
    # The path of a socket is limited to 107 bytes, which the user's temporary folder may exceed.
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        address = f"{folder}/socket"
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(address)
            listener.listen()
            command = [sys.executable, "-m", f"{__name__}.server", str(listener.fileno()), *libraries]
            server = subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=[listener.fileno()], cwd=ROOT)
        with server:
            yield [sys.executable, "-I", "-S", client.__file__, address]
