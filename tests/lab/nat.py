"""Checks that a public peer and two peers behind different NATs train together: `make lab NAME=nat`.

Every host is a namespace of its own. The two routers masquerade, and drop connections from outside. Prints the peers'
own reports, and the bytes that were relayed.
"""

import contextlib
import sys
import tempfile
from collections.abc import Generator
from pathlib import Path

from benchmarks.wan import inside, lab
from benchmarks.wan.lab import Lab
from benchmarks.wan.privilege import become_root_of_a_user_namespace
from benchmarks.wan.topology import Host, Topology, host_outer
from swarm import events
from swarm.errors import TapestryError
from swarm.identity.key import Identity
from tests.lab.screens.swarm import observer_credentials
from tests.processes import watching
from tests.processes.commands import Peer, RunningCommand, wait_for
from tests.processes.credentials import Credentials

_MBIT = 1_000_000
_PORT = 31337
LISTEN = f"/ip4/0.0.0.0/tcp/{_PORT}"
BOOTSTRAP, PUBLIC, *BEHIND_NAT = range(4)
"""Hosts: the bootstrap node's, the public peer's, and two behind NATs."""
NAMES = {PUBLIC: "ada", BEHIND_NAT[0]: "bo", BEHIND_NAT[1]: "cy"}
TOPOLOGY = Topology(
    hosts=tuple(Host(rate_bps=100 * _MBIT, nat=index in BEHIND_NAT, silent=index in BEHIND_NAT) for index in range(4)),
    round_trip_s=0.04,
)


class NatFleet:
    """A running bootstrap node and its three peers, each in the network namespace of its host."""

    def __init__(self, network: Lab, credentials: Credentials, folder: Path) -> None:
        self._lab = network
        self._credentials = credentials
        self._folder = folder
        node = Identity.load(credentials.bootstrap_key).peer_id
        self._join = f"/ip4/{host_outer(BOOTSTRAP)}/tcp/{_PORT}/p2p/{node}"
        self.bootstrap = RunningCommand(
            *("bootstrap", "--json", "--charter", credentials.charter_path, "--identity", credentials.bootstrap_key),
            *("--state", folder / "bootstrap", "--listen", LISTEN),
            command=self._inside(BOOTSTRAP),
        )
        self.peers: dict[int, Peer] = {}

    def _inside(self, host: int) -> tuple[str, ...]:
        namespace = str(self._lab.namespace_of(host))
        return (sys.executable, "-m", inside.__name__, namespace, sys.executable, "-m", "peers")

    def start(self, host: int, *more: str) -> Peer:
        """Starts the peer of a host."""
        name = NAMES[host]
        argv = [*self._credentials.of(name).options(), "--join", self._join, "--listen", LISTEN, *more]
        self.peers[host] = Peer(self._folder / name, *argv, command=self._inside(host))
        return self.peers[host]

    def watch(self, peers: int) -> RunningCommand:
        """Start an observer on the bootstrap node's host. It ends once this many peers have reported their figures."""
        credentials = observer_credentials(self._credentials, self._folder / "observer")
        command = (*self._inside(BOOTSTRAP)[:-1], watching.__name__)
        return RunningCommand(self._join, credentials.identity, credentials.passport, peers, command=command)

    def start_all(self, *more: str) -> None:
        wait_for("the bootstrap node", lambda: "\n" in self.bootstrap.stdout)
        for host in NAMES:
            self.start(host, *more)

    def end(self) -> None:
        for running in (self.bootstrap, *self.peers.values()):
            if running.is_running:
                running.process.kill()
                running.process.wait()


@contextlib.contextmanager
def start_nat_fleet(folder: Path, *more: str) -> Generator[NatFleet]:
    """Peers with `more` options, until the block ends. Raises BenchError where no network can be built."""
    with lab.start_lab(TOPOLOGY) as network:
        fleet = NatFleet(network, Credentials(folder / "credentials"), folder)
        try:
            fleet.start_all(*more)
            yield fleet
        finally:
            fleet.end()


def rounds_with_all_peers(fleet: NatFleet) -> list[events.RoundCommitted]:
    """Rounds of the public peer that all three contributed to, so far."""
    everybody = {peer.id for peer in fleet.peers.values()}
    committed = fleet.peers[PUBLIC].events_of(events.RoundCommitted)
    return [event for event in committed if everybody <= set(event.contributors)]


def main() -> None:
    try:
        become_root_of_a_user_namespace()
        play(int(sys.argv[1]) if len(sys.argv) > 1 else 5)
    except (TapestryError, AssertionError) as error:
        print(f"failed: {error}", file=sys.stderr)
        sys.exit(1)


def play(rounds: int) -> None:
    """Prints the reports of the three. Raises TapestryError if no network can be built, AssertionError if they hang."""
    with tempfile.TemporaryDirectory() as folder, start_nat_fleet(Path(folder)) as fleet:
        for peer in fleet.peers.values():
            peer.wait_for(events.StateReady)
        wait_for(f"{rounds} rounds", lambda: len(rounds_with_all_peers(fleet)) >= rounds)
        for peer in fleet.peers.values():
            reachable = peer.events_of(events.Reachable)[-1]
            sent = peer.events_of(events.BytesOut)[-1].by_kind
            through = (
                f" through {', '.join(f'…{relay[-8:]}' for relay in reachable.relays)}" if reachable.relays else ""
            )
            print(f"{peer.state.name}: {reachable.how}{through}, seen at {reachable.host}; {sent}")
        for event in rounds_with_all_peers(fleet):
            print(f"round {event.round}: {len(event.contributors)} contributed, {event.seconds:.2f} s")


if __name__ == "__main__":
    main()
