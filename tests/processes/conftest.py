"""Fixtures for process tests: a run's credentials, its bootstrap node, and a fleet of three running peers."""

import random
import socket
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from tests.processes.commands import (
    COMMAND,
    ENVIRONMENT,
    STAND_IN_TRAINER,
    Peer,
    RunningCommand,
    assert_same_states,
    wait_for_bootstrap,
)
from tests.processes.credentials import Credentials
from tests.processes.slow_steps import SlowSteps

LOOPBACK = "/ip4/127.0.0.1/tcp/0"
"""The address to listen on for any free port of this machine."""


def free_port() -> int:
    """Return a free port below the ephemeral range, so that no parallel test takes it while its server is down."""
    while True:
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("127.0.0.1", random.SystemRandom().randrange(10_000, 30_000)))
            return probe.getsockname()[1]


class Bootstrap:
    """The run's bootstrap node, at an address that stays the same when it is restarted."""

    def __init__(self, credentials: Credentials, folder: Path) -> None:
        self._credentials = credentials
        self._folder = folder
        self.port = free_port()
        self.running: RunningCommand | None = None

    def start(self, command: Sequence[str] = COMMAND) -> str:
        """Start the node unless it runs already, and return the address at which peers join."""
        if self.running is None or not self.running.is_running:
            arguments: list[object] = ["bootstrap", "--json", "--charter", self._credentials.charter_path]
            arguments += ["--identity", self._credentials.bootstrap_key, "--state", self._folder]
            arguments += ["--listen", f"/ip4/127.0.0.1/tcp/{self.port}"]
            self.running = RunningCommand(*arguments, command=command)
        return wait_for_bootstrap(self.running)["join"]

    def kill(self) -> None:
        if self.running is not None:
            self.running.kill()


class Fleet:
    """The running peers of a run, by name. A test may kill any of them, and `start_all` brings them back."""

    def __init__(
        self, credentials: Credentials, bootstrap: Bootstrap, folder: Path, stand_ins: Collection[str] = ()
    ) -> None:
        self.stand_ins = stand_ins
        """Peers that start with `stand_in.py` in place of the built-in trainer."""
        self.credentials = credentials
        self.bootstrap = bootstrap
        self.folder = folder
        self.peers: dict[str, Peer] = {}

    def __getitem__(self, name: str) -> Peer:
        return self.peers[name]

    def start(self, name: str, *options: object, join: str | None = None, terminal_fd: int | None = None) -> Peer:
        """Start a peer, or restart it on its old state folder. It joins at the address `join` or the bootstrap node."""
        address = join or self.bootstrap.start()
        argv = [*self.credentials.of(name).options(), "--join", address, "--listen", LOOPBACK]
        if name in self.stand_ins:
            argv += STAND_IN_TRAINER
        self.peers[name] = Peer(self.folder / name, *argv, *options, terminal_fd=terminal_fd)
        return self.peers[name]

    def start_all(self) -> Fleet:
        """Start each member's peer unless it runs already, and wait for a new round with the updates of all."""
        self.bootstrap.start()
        members = self.credentials.members
        for name in self.peers.keys() - members:
            self.peers.pop(name).kill()  # a failed test has left this further peer running

        stopped = [name for name in members if name not in self.peers or not self.peers[name].is_running]
        for name in stopped:
            self.start(name)

        latest_round = max((self[name].round for name in members if name not in stopped), default=0)
        peer_ids = {self.credentials.peers[name].peer_id for name in members}
        for name in members:
            self[name].wait_for_updates_of(peer_ids, after_round=latest_round)
        return self

    def wait_for_rounds_without_cy(self) -> None:
        """Wait until ada and bo have committed two more rounds, and check that they agree on the states."""
        for peer in (self["ada"], self["bo"]):
            peer.wait_for_round(peer.round + 2)
        assert_same_states(self["ada"], self["bo"])

    def end(self) -> None:
        """Kill all peers."""
        for peer in self.peers.values():
            peer.kill()


@pytest.fixture
def cleanup() -> Iterator[ExitStack]:
    """A stack that is closed when the test ends, which kills the processes that were started with it."""
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def slow_steps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SlowSteps:
    """Delay the steps of every real trainer that the test starts."""
    steps = SlowSteps(tmp_path / "slow-steps")
    monkeypatch.setitem(ENVIRONMENT, "PYTHONPATH", steps.python_path)
    monkeypatch.setenv("PYTHONPATH", steps.python_path)  # a simulated machine extends this one
    return steps


@pytest.fixture
def in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the test in its temporary folder, so that its commands can use short relative paths."""
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def credentials(tmp_path_factory: pytest.TempPathFactory) -> Credentials:
    """A new run for each module, because a witness would remember votes of peers that have lost their state."""
    return Credentials(tmp_path_factory.mktemp("credentials"))


@pytest.fixture(scope="module")
def bootstrap(credentials: Credentials, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Bootstrap]:
    """The running bootstrap node of the module's run."""
    node = Bootstrap(credentials, tmp_path_factory.mktemp("bootstrap"))
    node.start()
    yield node
    node.kill()


@pytest.fixture(scope="module")
def shared_fleet(
    credentials: Credentials, bootstrap: Bootstrap, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Fleet]:
    """The fleet that all tests of a module share. This fixture starts none of its peers."""
    fleet = Fleet(credentials, bootstrap, tmp_path_factory.mktemp("fleet"), stand_ins=("ada", "bo"))
    yield fleet
    fleet.end()


@pytest.fixture
def fleet(shared_fleet: Fleet) -> Fleet:
    """The peers ada, bo and cy, which have just committed a round together. Only cy has the built-in trainer."""
    return shared_fleet.start_all()
