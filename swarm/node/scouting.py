"""Starts a process that looks at a run, and later becomes the peer's node.

`tapestry join` starts it as `python -m swarm.node.scouting CONFIG_JSON`. The process looks at the run (`scout.py`) and
prints its findings. Then it waits on standard input for the settings of the node that it becomes. So the imports, which
take seconds, happen only once.
"""

import os
import socket
import subprocess
import sys
import threading
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Self

import msgspec

from swarm import events
from swarm.errors import NetworkError
from swarm.net.lifeline import die_with_parent, ignore_terminal_signals
from swarm.node import sandbox
from swarm.node.config import NodeConfig
from swarm.node.sandbox import Walls
from swarm.node.spawn import describe_exit, make_shared_fd, read_cause
from swarm.sandbox import landlock

PASSPORT_NAME = "passport"
"""File in the state folder of a peer that a member has admitted."""


class ScoutConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings of a scout."""

    join: tuple[str, ...]
    run_id: str
    state: str
    """The state folder, locked by the program that starts the scout."""
    identity: str | None = None
    """Key file; the state folder's own if left out."""
    parent_pid: int = 0


class Wait(msgspec.Struct, frozen=True, tag=True):
    """Tells a scout that has looked to wait until a member has admitted this peer."""


class Become(msgspec.Struct, frozen=True, tag=True):
    """Tells a scout that has looked to become this node."""

    node: NodeConfig


class Found(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a look or a wait. The state folder then holds the charter, or the passport."""

    peer_id: str
    peers: int = 0
    """Peers in the directory."""
    round: int = 0
    """The newest round that a peer is in."""
    tokens_per_s: float = 0.0
    """The median peer's pace; 0 if no peer states one."""
    up_bps: float = 0.0
    down_bps: float = 0.0
    """Rates of this machine's link; 0 if no peer could try it."""
    clock: events.ClockWrong | None = None
    """None if this machine's clock agrees with the others."""


class Scout:
    """A running scout, and later the node that it becomes. As a context manager, it ends a process that is no node."""

    def __init__(self, config: ScoutConfig, data: Sequence[Path], node: NodeConfig) -> None:
        """`data` are folders that the scout must not be able to open; `node` names its lock and its files."""
        # The kernel kills a child when the thread that started it has ended.
        assert threading.current_thread() is threading.main_thread()
        temporary = sandbox.temporary_folder()
        built = sandbox.build(node, temporary, data)
        lock_fd = node.lock_fd
        self.control, node_end = socket.socketpair()
        self.shared_fd = make_shared_fd()
        self.control_fd, self.lock_fd = node_end.fileno(), lock_fd
        """The descriptors' numbers in the scout's process."""
        told = msgspec.structs.replace(config, parent_pid=os.getpid())
        self.process = subprocess.Popen(
            [sys.executable, "-P", "-m", "swarm.node.scouting", msgspec.json.encode(told).decode()],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env={**os.environ, "TMPDIR": str(temporary), "OMP_NUM_THREADS": "1"},
            pass_fds=(self.control_fd, self.shared_fd, lock_fd),
            preexec_fn=None if built.ruleset is None else partial(landlock.restrict_self, built.ruleset),
        )
        node_end.close()
        if built.ruleset is not None:
            os.close(built.ruleset)
        self.walls = Walls(None, built.hide_data, built.sentence)
        self._is_node = False

    def found(self) -> Found:
        """Waits for the result of a look or a wait.

        Raises:
            NetworkError: the scout has failed; the message tells a person why.
        """
        assert self.process.stdout is not None and self.process.stderr is not None
        for line in self.process.stdout:
            try:
                return msgspec.json.decode(line, type=Found)
            except msgspec.DecodeError:
                continue  # a library printed to stdout
        errors, code = self.process.stderr.read(), self.process.wait()
        raise NetworkError(read_cause(errors, code) or f"the look at the run {describe_exit(code)}")

    def wait_for_passport(self) -> Found:
        """Returns once a member has admitted this peer. Raises as `found`."""
        self._tell(Wait())
        return self.found()

    def become(self, node: NodeConfig) -> subprocess.Popen[bytes]:
        """Turns the same process into a node."""
        self._is_node = True
        self._tell(Become(node))
        return self.process

    def _tell(self, order: Wait | Become) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(msgspec.json.encode(order) + b"\n")
        self.process.stdin.flush()

    def close(self) -> None:
        """Ends the scout. If it has become a node, the program that made it one must end it."""
        if not self._is_node:
            self.process.kill()
            self.process.wait()
            self.control.close()
            os.close(self.shared_fd)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def main() -> None:
    config = msgspec.json.decode(sys.argv[1], type=ScoutConfig)
    die_with_parent(config.parent_pid)
    ignore_terminal_signals()
    from swarm.node.process import run_node  # after the lifeline: importing takes seconds
    from swarm.node.scout import run_scout

    code = run_scout(config, waits=False)
    while code == 0 and (line := sys.stdin.buffer.readline()):
        order = msgspec.json.decode(line, type=Wait | Become)
        if isinstance(order, Become):
            sys.exit(run_node(order.node))
        code = run_scout(config, waits=True)
    sys.exit(code)


if __name__ == "__main__":
    main()
