"""Fixtures for process tests: a run's credentials, its bootstrap node, and a fleet of three running peers."""

import json
import random
import socket
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import pytest

from swarm import events
from tests.processes.commands import COMMAND, STAND_IN_TRAINER, Peer, RunningCommand, digests_by_round, wait_for
from tests.processes.credentials import Credentials

LOOPBACK = "/ip4/127.0.0.1/tcp/0"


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
        """Starts the node if it does not run; returns the address to join."""
        if self.running is None or not self.running.is_running:
            credentials = self._credentials
            self.running = RunningCommand(
                *(
                    "bootstrap",
                    "--json",
                    "--charter",
                    credentials.charter_path,
                    "--identity",
                    credentials.bootstrap_key,
                ),
                *("--state", self._folder, "--listen", f"/ip4/127.0.0.1/tcp/{self.port}"),
                command=command,
            )
        running = self.running

        def is_up() -> bool:
            assert running.is_running, running.stderr
            return "\n" in running.stdout

        wait_for("the bootstrap node", is_up)
        return json.loads(running.stdout)["join"]

    def kill(self) -> None:
        if self.running is not None:
            self.running.kill()


class Fleet:
    """Three genesis peers. A test may kill any of them, and the next test gets them all back."""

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

    def start(self, name: str, *more: object, join: str | None = None, terminal_fd: int | None = None) -> Peer:
        """Starts (or restarts, with its old state folder) a peer."""
        argv = [*self.credentials.of(name).options(), "--join", join or self.bootstrap.start(), "--listen", LOOPBACK]
        if name in self.stand_ins:
            argv += STAND_IN_TRAINER
        self.peers[name] = Peer(self.folder / name, *argv, *more, terminal_fd=terminal_fd)
        return self.peers[name]

    def start_all(self) -> "Fleet":
        """Starts the peers that do not run, and waits until the three have committed a round together."""
        self.bootstrap.start()
        for name in self.peers.keys() - self.credentials.members:
            self.peers.pop(name).kill()  # still running after a failed test
        fresh = [n for n in self.credentials.members if n not in self.peers or not self.peers[n].is_running]
        for name in fresh:
            self.start(name)
        latest_round = max((self[name].round for name in self.credentials.members if name not in fresh), default=0)
        three = {self.credentials.peers[name].peer_id for name in self.credentials.members}
        for name in self.credentials.members:
            self[name].wait_for(
                events.RoundCommitted, lambda event: event.round > latest_round and three <= set(event.contributors)
            )
        return self

    def wait_for_rounds_without_cy(self) -> None:
        """Waits until the two peers beside cy have committed two rounds more, and compares their states."""
        others = [self["ada"], self["bo"]]
        for peer in others:
            peer.wait_for_round(peer.round + 2)
        digests = digests_by_round(*others)
        assert all(len(each) == 1 for each in digests.values()), digests

    def end(self) -> None:
        for peer in self.peers.values():
            peer.kill()


@pytest.fixture(scope="module")
def credentials(tmp_path_factory: pytest.TempPathFactory) -> Credentials:
    """Each module has a run of its own: a witness would remember votes of peers that have lost their state."""
    return Credentials(tmp_path_factory.mktemp("papers"))


@pytest.fixture(scope="module")
def bootstrap(credentials: Credentials, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Bootstrap]:
    node = Bootstrap(credentials, tmp_path_factory.mktemp("bootstrap"))
    node.start()
    yield node
    node.kill()


@pytest.fixture(scope="module")
def shared_fleet(
    credentials: Credentials, bootstrap: Bootstrap, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Fleet]:
    fleet = Fleet(credentials, bootstrap, tmp_path_factory.mktemp("crew"), stand_ins=("ada", "bo"))
    yield fleet
    fleet.end()


@pytest.fixture
def fleet(shared_fleet: Fleet) -> Fleet:
    """Three peers that have just committed a round together. Only cy has the built-in trainer."""
    return shared_fleet.start_all()
