"""Takes the launcher's place on Windows, which has no sandbox, and so starts every program at the level `none`."""

import socket
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress

import psutil

from swarm.platform.processes import start_child
from swarm.platform.program import Program, Stream
from swarm.platform.support import refuse_on_windows
from swarm.sandbox import levels
from swarm.sandbox.spec import Spec, encode_report

_DETAIL = "no sandbox is built for Windows"


def start_unconfined(
    spec: Spec, environment: Mapping[str, str], output: Stream, errors: Stream
) -> subprocess.Popen[bytes]:
    """Report the level to the node, and start the program. Raises TapestryError if it requires any isolation."""
    if spec.required != levels.NONE:
        refuse_on_windows(f'isolation "{spec.required}"')

    # If the node was stopped early, the program will find that out by itself.
    with suppress(ConnectionError), socket.socket(fileno=socket.dup(spec.control_fd)) as control:
        control.sendall(encode_report(levels.NONE, _DETAIL))

    files = [fd for fd in (spec.shared_fd, spec.file_fd) if fd >= 0]
    program = Program(
        spec.command, stdout=output, stderr=errors, env=environment, files=files, sockets=[spec.control_fd]
    )
    process = start_child(program)
    if spec.nice and sys.platform == "win32":
        with suppress(psutil.Error):  # It may have ended already.
            psutil.Process(process.pid).nice(psutil.BELOW_NORMAL_PRIORITY_CLASS)
    return process
