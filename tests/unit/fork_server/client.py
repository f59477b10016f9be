"""Asks a fork server to run a module with this process's environment and open files, and exits with its exit code.

    python client.py SOCKET MODULE [ARGUMENT...]

It imports only the standard library, so that it starts quickly.
"""

import json
import os
import signal
import socket
import sys


def _list_descriptors() -> list[int]:
    # The listing includes a descriptor of its own, which is closed by the time it returns.
    return [int(name) for name in os.listdir("/proc/self/fd") if os.path.lexists(f"/proc/self/fd/{name}")]


def run_forked(address: str, argv: list[str]) -> int:
    descriptors = _list_descriptors()
    request = {"argv": argv, "environment": dict(os.environ), "folder": os.getcwd(), "descriptors": descriptors}
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
        server.connect(address)
        socket.send_fds(server, [json.dumps(request).encode()], descriptors)
        pid = int(server.recv(16))
        signal.signal(signal.SIGINT, lambda number, _: os.kill(pid, number))
        return int(server.recv(16))


if __name__ == "__main__":
    sys.exit(run_forked(sys.argv[1], sys.argv[2:]))
