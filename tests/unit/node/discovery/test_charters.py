"""A peer fetches the charter from any node that serves it, skipping busy nodes and those of other runs."""

import asyncio
from dataclasses import dataclass

import pytest
from multiaddr import Multiaddr

from benchmarks.memory_network import MemoryNetwork, run_virtual
from swarm.chain.run import Run
from swarm.charter.manifest import Charter
from swarm.errors import CharterError, NetworkError
from swarm.identity.key import Identity
from swarm.net import wire
from swarm.node.discovery.charters import ask_charter
from tests.governing import change_charter
from tests.simulation import make_charter, peer_identity
from tests.unit.node.discovery.bootstrap_stand_in import BootstrapStandIn, make_request_only_caller

OURS = make_charter(3)
OTHER = change_charter(OURS, run={"name": "another run"})


def at(identity: Identity) -> Multiaddr:
    return Multiaddr(f"/ip4/127.0.0.1/tcp/1/p2p/{identity.peer_id}")


@dataclass
class Asked:
    """Servers in the order in which they are asked for the charter. None is a peer that does not answer."""

    served: tuple[Charter | None, ...]

    def charter(self, run_id: str | None) -> tuple[Charter, list[str]]:
        network = MemoryNetwork(0)
        reported = list[str]()
        peers = [peer_identity(50 + number) for number in range(len(self.served))]

        async def main() -> Charter:
            for identity, charter in zip(peers, self.served, strict=True):
                if charter is not None:
                    await BootstrapStandIn(network, identity, charter).open()
            asking = make_request_only_caller(network, peer_identity(49), wire.Hello("", b""))
            _, found = await ask_charter(asking, [at(identity) for identity in peers], run_id, reported.append)
            return found

        return run_virtual(main()), reported


def test_a_pinned_run_is_found_behind_a_peer_that_serves_another() -> None:
    found, reported = Asked((OTHER, None, OURS)).charter(Run(OURS).id)
    assert found == OURS
    assert len(reported) == 2
    assert "not the" in reported[0]
    assert "did not give its charter" in reported[1]


def test_first_charter_is_used_if_no_run_is_pinned() -> None:
    assert Asked((None, OTHER, OURS)).charter(None)[0] == OTHER


def test_error_names_the_cause_if_no_peer_serves_the_run() -> None:
    with pytest.raises(CharterError, match=f"has run id {Run(OTHER).id}, not the {Run(OURS).id}"):
        Asked((None, OTHER)).charter(Run(OURS).id)
    with pytest.raises(NetworkError, match=r"nobody gave a charter \(.*\): join through"):
        Asked((None, None)).charter(None)


def test_a_peer_that_is_busy_at_first_is_asked_again() -> None:
    network = MemoryNetwork(0)
    identity = peer_identity(50)
    door = BootstrapStandIn(network, identity, OURS)

    async def main() -> Charter:
        opening: list[asyncio.Task[None]] = []

        def notify(text: str) -> None:
            opening.append(asyncio.create_task(door.open()))

        asking = make_request_only_caller(network, peer_identity(49), wire.Hello("", b""))
        _, found = await ask_charter(asking, [at(identity)], notify=notify)
        assert len(opening) == 1
        return found

    assert run_virtual(main()) == OURS
