"""Imports a peer's modules once, then forks a family for every peer (`python -m tests.lab.soak.template`).

A start through `tapestry peer` spends seconds of processor time importing; ten of them and a restart every few seconds
would leave two cores nothing else to do. A fork shares the imported pages and costs milliseconds. The template stays
one thread without an event loop, so that its forks start as clean as a fresh interpreter.
"""

import gc
import os
import select
import socket
import subprocess
import sys
from pathlib import Path

import msgspec

from peers.training.config import TrainerConfig
from swarm.node.lifecycle.config import NodeConfig
from swarm.platform.processes import die_with_parent

_LOOK_EVERY_S = 0.05
_READ_BYTES = 65_536


class Start(msgspec.Struct, frozen=True, tag=True):
    """Asks for one family. The template fills in descriptors and parents in the two configurations."""

    name: str
    node: NodeConfig
    trainer: TrainerConfig
    traced: bool = False
    """Whether its node reports what its memory is made of (`attribution.py`)."""


class Ready(msgspec.Struct, frozen=True, tag=True):
    """The template has imported everything."""

    threads: int
    """Its own: one, or its forks would not be clean."""


class Started(msgspec.Struct, frozen=True, tag=True):
    name: str
    pid: int


class Ended(msgspec.Struct, frozen=True, tag=True):
    pid: int
    code: int
    """As `os.waitstatus_to_exitcode` gives it: negative for a signal."""


FromTemplate = Ready | Started | Ended


class Template:
    """Starts the template process, asks it to fork peers, and reads its reports of their starts and ends."""

    def __init__(self, scratch: Path) -> None:
        """`scratch` takes the daemons' control sockets: a short path, since a socket's may have 107 bytes."""
        self._socket, theirs = socket.socketpair()
        scratch.mkdir()
        self._process = subprocess.Popen(
            [sys.executable, "-m", "tests.lab.soak.template", str(theirs.fileno()), str(os.getpid())],
            pass_fds=(theirs.fileno(),),
            env={**os.environ, "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "TMPDIR": str(scratch)},
        )
        theirs.close()
        self._unread = b""

    def start(self, start: Start) -> None:
        self._socket.sendall(msgspec.json.encode(start) + b"\n")

    def heard(self, wait_s: float) -> list[FromTemplate]:
        """The template's new reports; waits at most `wait_s` for one."""
        while select.select([self._socket], [], [], wait_s)[0]:
            data = self._socket.recv(_READ_BYTES)
            assert data, "the template has ended"
            self._unread += data
            wait_s = 0.0
        *lines, self._unread = self._unread.split(b"\n")
        return [_FROM_TEMPLATE.decode(line) for line in lines]

    def close(self) -> None:
        """Ends the template, and every family with it."""
        self._socket.close()
        self._process.kill()
        self._process.wait()


def main() -> None:
    control = socket.socket(fileno=int(sys.argv[1]))
    die_with_parent(int(sys.argv[2]))
    warm_up()
    send_report(control, Ready(len(os.listdir("/proc/self/task"))))
    unread = b""
    while True:
        readable = select.select([control], [], [], _LOOK_EVERY_S)[0]
        reap(control)
        if not readable:
            continue
        data = control.recv(_READ_BYTES)
        if not data:
            return
        *lines, unread = (unread + data).split(b"\n")
        for line in lines:
            fork_family(control, _START.decode(line))


def warm_up() -> None:
    """Imports everything that a node and a trainer would import, the model's classes included."""
    import json

    import uvloop  # noqa: F401

    import swarm.node.lifecycle.process  # noqa: F401
    from peers.machine import device  # noqa: F401
    from peers.models.model import build
    from swarm.diloco import optimizer  # noqa: F401
    from tests.processes.credentials import TINY_MODEL

    build(json.dumps(TINY_MODEL))
    gc.collect()
    gc.freeze()


def fork_family(control: socket.socket, start: Start) -> None:
    """Forks a family and reports it; only the template returns from this function."""
    parent = os.getpid()
    pid = os.fork()
    if pid == 0:
        from tests.lab.soak.family import run_family

        control.close()
        run_family(start.node, start.trainer, parent, traced=start.traced)
    send_report(control, Started(start.name, pid))


def reap(control: socket.socket) -> None:
    """Reports the families that have ended."""
    while True:
        try:
            pid, status = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return
        if pid == 0:
            return
        send_report(control, Ended(pid, os.waitstatus_to_exitcode(status)))


def send_report(control: socket.socket, message: FromTemplate) -> None:
    control.sendall(msgspec.json.encode(message) + b"\n")


_FROM_TEMPLATE = msgspec.json.Decoder(FromTemplate)
_START = msgspec.json.Decoder(Start)

if __name__ == "__main__":
    main()
