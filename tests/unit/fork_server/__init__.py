"""Starts Python processes by forking them from a server that has already imported slow libraries, such as torch.

Unlike with `multiprocessing`, a process is started by an ordinary command, so the code under test can start it too.
That command runs `client.py`, which stands in for the forked process. Of signals, only SIGINT and the client's death
reach the process, and a sandbox around the client does not. This works only on Linux.
"""

import atexit
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import cache

from tests.paths import ROOT
from tests.unit.fork_server import client

_COMMON_LIBRARIES = (
    "torch._dynamo",
    "torch.distributed.checkpoint",
    "torch.distributed.fsdp",
    "transformers.models.auto.modeling_auto",
    "transformers.models.llama.modeling_llama",
)
_ENVIRONMENT = dict(os.environ)
"""The environment from before any test has changed it, since a server may outlive the test that starts it."""


@contextmanager
def start_fork_server(*libraries: str, variables: Mapping[str, str] | None = None) -> Iterator[list[str]]:
    """Yield a command that works like `python -m`, and whose processes find these libraries already imported.

    Args:
        variables: Further environment variables that the libraries see while they are imported.
    """
    environment = {**_ENVIRONMENT, **(variables or {})}
    # The path of a socket is limited to 107 bytes, which the user's temporary folder may exceed.
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        address = f"{folder}/socket"
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(address)
            listener.listen()
            command = [sys.executable, "-m", f"{__name__}.server", str(listener.fileno()), *libraries]
            server = subprocess.Popen(
                command, stdin=subprocess.PIPE, pass_fds=[listener.fileno()], cwd=ROOT, env=environment
            )
        with server:
            yield [sys.executable, "-I", "-S", client.__file__, address]


@cache
def shared_fork_server() -> tuple[str, ...]:
    """Return the command of a server with torch and transformers, which starts once and ends with this process."""
    stack = ExitStack()
    atexit.register(stack.close)
    return tuple(stack.enter_context(start_fork_server(*_COMMON_LIBRARIES)))
