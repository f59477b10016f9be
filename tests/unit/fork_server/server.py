"""Imports some libraries, and then forks a process for each client, until its standard input is closed.

    python -m tests.unit.fork_server.server LISTENING_DESCRIPTOR LIBRARY...

A forked process leaves the server's loop and runs its module at the top level, so it exits as any interpreter does.
"""

import atexit
import fcntl
import gc
import importlib
import json
import os
import runpy
import select
import signal
import socket
import sys
from contextlib import suppress

_MAX_REQUEST_BYTES = 2**20
_MAX_DESCRIPTORS = 64
_POLL_INTERVAL_S = 0.05


def serve(listener: socket.socket) -> socket.socket:
    """Fork for each client. This returns only in a forked process, with the connection to its client."""
    pid_by_client: dict[socket.socket, int] = {}
    while True:
        readable, _, _ = select.select([sys.stdin, listener], [], [], _POLL_INTERVAL_S)
        if sys.stdin in readable:
            for pid in pid_by_client.values():
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)
            os._exit(0)

        if listener in readable:
            client, _ = listener.accept()
            pid = os.fork()
            if pid == 0:
                for inherited in (listener, *pid_by_client):
                    inherited.close()
                return client
            pid_by_client[client] = pid

        _reap(pid_by_client)


def _reap(pid_by_client: dict[socket.socket, int]) -> None:
    """Kill the processes whose clients have gone, and report the exit codes of those that have ended."""
    for client, pid in list(pid_by_client.items()):
        hang_up = select.poll()
        hang_up.register(client, select.POLLHUP)
        if hang_up.poll(0):
            os.kill(pid, signal.SIGKILL)

        ended_pid, status = os.waitpid(pid, os.WNOHANG)
        if ended_pid:
            del pid_by_client[client]
            with client, suppress(ConnectionError):
                client.send(b"%d" % os.waitstatus_to_exitcode(status))


def take_over_from(client: socket.socket) -> None:
    """Tell the client this process's id, and take its open files, working folder, environment and arguments."""
    with client:
        message, received, _, _ = socket.recv_fds(client, _MAX_REQUEST_BYTES, _MAX_DESCRIPTORS)
        client.send(b"%d" % os.getpid())
    request = json.loads(message)

    # A file may have arrived under the number that another one needs, so all first move out of the way.
    wanted = request["descriptors"]
    moved = [fcntl.fcntl(descriptor, fcntl.F_DUPFD, max(wanted) + 1) for descriptor in received]
    for descriptor in received:
        os.close(descriptor)
    for descriptor, number in zip(moved, wanted, strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)

    os.chdir(request["folder"])
    os.environ.clear()
    os.environ.update(request["environment"])
    sys.argv[:] = request["argv"]


def main() -> None:
    listener = socket.socket(fileno=int(sys.argv[1]))
    # Imports leave little garbage, and a later collection would make each process copy the pages that it visits.
    gc.disable()
    for library in sys.argv[2:]:
        importlib.import_module(library)
    gc.freeze()
    if "triton" in sys.modules:
        atexit.register(gc.unfreeze)  # Triton would report frozen objects as leaks.
    gc.enable()

    take_over_from(serve(listener))
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
