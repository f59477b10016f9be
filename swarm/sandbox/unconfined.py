"""Takes the launcher's place on Windows, which has no sandbox, and so starts every program at the level `none`."""

import ctypes
import socket
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import psutil

from swarm.platform.processes import start_child
from swarm.platform.program import Program, Stream
from swarm.platform.support import refuse_on_windows
from swarm.sandbox import levels
from swarm.sandbox.spec import Spec, encode_report

_DETAIL = "no sandbox is built for Windows"
# Constants of the Windows API.
_PROCESS_SET_INFORMATION = 0x0200
_PROCESS_POWER_THROTTLING = 4
_THROTTLING_VERSION = 1
_THROTTLING_EXECUTION_SPEED = 0x1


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
    if sys.platform == "win32":
        opt_out_of_power_throttling(ctypes.WinDLL("kernel32"), process.pid)
        if spec.nice:
            with suppress(psutil.Error):  # It may have ended already.
                psutil.Process(process.pid).nice(psutil.BELOW_NORMAL_PRIORITY_CLASS)
    return process


def opt_out_of_power_throttling(kernel32: Any, pid: int) -> None:
    """Let a process use all cores, as Windows may keep one without a window on the efficiency cores.

    Its priority stays as it is. A failure is ignored, because the process then merely runs slower.
    """
    kernel32.OpenProcess.restype = ctypes.c_void_p
    handle = ctypes.c_void_p(kernel32.OpenProcess(_PROCESS_SET_INFORMATION, False, pid))
    if not handle:
        return
    # A PROCESS_POWER_THROTTLING_STATE has a version, the policies to control, and those of them to turn on.
    state = (ctypes.c_uint32 * 3)(_THROTTLING_VERSION, _THROTTLING_EXECUTION_SPEED, 0)
    kernel32.SetProcessInformation(handle, _PROCESS_POWER_THROTTLING, state, ctypes.sizeof(state))
    kernel32.CloseHandle(handle)
