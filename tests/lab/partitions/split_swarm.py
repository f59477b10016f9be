"""Starts real peers on two sides of a cable, and a bootstrap node on the east side.

There are two kinds of run: one of members, which needs more than half of its peers, and one of volunteers, which
continues with any number.
"""

import time
from collections.abc import Sequence
from pathlib import Path

import msgspec

from swarm import events
from swarm.charter import manifest
from swarm.charter.signing import run_id
from swarm.identity.key import Identity
from tests.lab.partitions.cable import HOSTS, Cable
from tests.processes.commands import Peer, RunningCommand, wait_for
from tests.processes.credentials import Credentials

PORT = 4801
TRAINING = manifest.Training(inner_steps=600, batch_size=4, sequence_length=32)
"""Rounds of several seconds, as real ones: connections that hung while the cable was cut take a while to come back."""
BACK_LIMIT_S = 180.0


def members_credentials(folder: Path, names: Sequence[str]) -> Credentials:
    """Return the credentials of the process tests' run, with these voting peers and no witness."""
    credentials = Credentials(folder, training=TRAINING)
    for name in set(names) - credentials.peers.keys():
        credentials.peers[name] = Identity.generate()
    genesis = manifest.Genesis(peers=tuple(credentials.peers[name].peer_id for name in names))
    return _signed(credentials, msgspec.structs.replace(credentials.charter, genesis=genesis))


def volunteers_credentials(folder: Path, names: Sequence[str]) -> Credentials:
    """Return the credentials of an open run without members, which continues with whichever peers are there."""
    credentials = members_credentials(folder, names)
    charter = msgspec.structs.replace(
        credentials.charter,
        members=(),
        admission=manifest.Admission(kind="open"),
        quorum=manifest.Quorum(kind="available"),
        weights=manifest.Weights(cap_percent=100),
    )
    return _signed(credentials, charter)


def _signed(credentials: Credentials, charter: manifest.Charter) -> Credentials:
    credentials.charter = charter
    credentials.run_id = run_id(charter)
    credentials.sign(charter, credentials.charter_path)
    return credentials


class Swarm:
    """The processes of a bootstrap node, and of the peers on both sides of the cable."""

    def __init__(
        self, credentials: Credentials, cable: Cable, folder: Path, west: Sequence[str], east: Sequence[str]
    ) -> None:
        self.west = tuple(west)
        self.east = tuple(east)
        listen = f"/ip4/{HOSTS['east']}/tcp"
        self.bootstrap = RunningCommand(
            *("bootstrap", "--json", "--charter", credentials.charter_path, "--identity", credentials.bootstrap_key),
            *("--state", folder / "bootstrap", "--listen", f"{listen}/{PORT}"),
            command=cable.command("east"),
        )
        wait_for("the bootstrap node", lambda: self._alive(self.bootstrap) and "\n" in self.bootstrap.stdout)
        join = msgspec.json.decode(self.bootstrap.stdout)["join"]
        self.peers: dict[str, Peer] = {}
        for name in self.names:
            side = "west" if name in self.west else "east"
            argv = [*_credential_options(credentials, name), "--join", join, "--listen", f"/ip4/{HOSTS[side]}/tcp/0"]
            self.peers[name] = Peer(folder / name, *argv, command=cable.command(side))

    @property
    def names(self) -> tuple[str, ...]:
        return (*self.west, *self.east)

    def newest_round(self, *names: str) -> int:
        return max(self.peers[name].round for name in names)

    def wait_for_rounds(self, number: int, *names: str, limit_s: float = BACK_LIMIT_S) -> float:
        """Seconds until each of them has committed, or caught up with, a round."""
        began_s = time.monotonic()

        def are_there() -> bool:
            return all(self._alive(self.peers[name]) and self.peers[name].round >= number for name in names)

        wait_for(f"round {number} of {', '.join(names)}", are_there, limit_s)
        return time.monotonic() - began_s

    def wait_for_all_counted(self, after: int) -> int:
        """The first round after that in which everybody's update was counted."""
        ids = {peer.id for peer in self.peers.values()}

        def is_whole(event: events.RoundCommitted) -> bool:
            return event.round > after and ids <= set(event.contributors)

        committed = self.peers[self.east[0]].wait_for(events.RoundCommitted, is_whole)
        assert isinstance(committed, events.RoundCommitted)
        return committed.round

    def check_one_state_a_round(self) -> int:
        """Raises AssertionError if two peers ever had different states of a round; how many rounds were compared."""
        digests: dict[int, set[str]] = {}
        for peer in self.peers.values():
            for event in peer.events_of(events.RoundCommitted):
                digests.setdefault(event.round, set()).add(event.state_digest)
        split = {number for number, round_digests in digests.items() if len(round_digests) > 1}
        assert not split, f"rounds with two states: {sorted(split)}"
        return len(digests)

    def end(self) -> None:
        for running in (*self.peers.values(), self.bootstrap):
            if running.is_running:
                running.process.kill()
                running.process.wait()

    @staticmethod
    def _alive(running: RunningCommand) -> bool:
        assert running.is_running, running.stderr
        return True


def _credential_options(credentials: Credentials, name: str) -> list[object]:
    peer_credentials = credentials.of(name) if credentials.charter.members else credentials.volunteer(name)
    return peer_credentials.options()
