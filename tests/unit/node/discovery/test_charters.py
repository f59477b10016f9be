"""A peer fetches the charter from any node that serves it, skipping busy nodes and those of other runs.

A run is *pinned* if the peer knows its id beforehand, for example from an invite.
"""

import asyncio
from collections.abc import Callable, Sequence

import pytest

from benchmarks.memory_network import MemoryNetwork
from swarm.chain.run import Run
from swarm.charter.manifest import Charter
from swarm.errors import CharterError, NetworkError
from swarm.net import wire
from swarm.node.discovery.charters import ask_charter
from tests.async_tests import in_virtual_time
from tests.governing import change_charter
from tests.legacy_charters import legacy_charter
from tests.simulation import peer_identity
from tests.unit.node.discovery.bootstrap_stand_in import BootstrapStandIn, make_request_only_caller
from tests.unit.node.discovery.sample_announcements import address_of

OUR_CHARTER = legacy_charter(3)
OTHER_CHARTER = change_charter(OUR_CHARTER, run={"name": "another run"})
OUR_RUN_ID = Run(OUR_CHARTER).id
OFFLINE = None
NEWCOMER = peer_identity(49)
HELLO_WITHOUT_PASSPORT = wire.Hello(run_id="", passport=b"")


async def fetch_charter(
    served_charters: Sequence[Charter | None], *, pinned_run_id: str | None, notify: Callable[[str], None] = print
) -> Charter:
    """Start a server for each charter that is not `OFFLINE`, and ask them all in this order."""
    network = MemoryNetwork(seed=0)
    addresses = []
    for number, charter in enumerate(served_charters, start=50):
        addresses.append(address_of(number))
        if charter is not OFFLINE:
            await BootstrapStandIn(network, peer_identity(number), charter).open()

    caller = make_request_only_caller(network, NEWCOMER, HELLO_WITHOUT_PASSPORT)
    _, charter = await ask_charter(caller, addresses, pinned_run_id, notify)
    return charter


@in_virtual_time
async def test_a_pinned_run_is_found_behind_a_peer_that_serves_another() -> None:
    notices: list[str] = []

    charter = await fetch_charter(
        [OTHER_CHARTER, OFFLINE, OUR_CHARTER], pinned_run_id=OUR_RUN_ID, notify=notices.append
    )

    assert charter == OUR_CHARTER
    about_other_run, about_offline_server = notices
    assert "not the" in about_other_run
    assert "did not give its charter" in about_offline_server


@in_virtual_time
async def test_first_charter_is_used_if_no_run_is_pinned() -> None:
    assert await fetch_charter([OFFLINE, OTHER_CHARTER, OUR_CHARTER], pinned_run_id=None) == OTHER_CHARTER


@in_virtual_time
async def test_error_names_both_runs_if_only_another_is_served() -> None:
    with pytest.raises(CharterError, match=f"has run id {Run(OTHER_CHARTER).id}, not the {OUR_RUN_ID}"):
        await fetch_charter([OFFLINE, OTHER_CHARTER], pinned_run_id=OUR_RUN_ID)


@in_virtual_time
async def test_error_names_the_remedy_if_all_servers_are_offline() -> None:
    with pytest.raises(NetworkError, match=r"nobody gave a charter \(.*\): join through"):
        await fetch_charter([OFFLINE, OFFLINE], pinned_run_id=None)


@in_virtual_time
async def test_a_peer_that_is_busy_at_first_is_asked_again() -> None:
    network = MemoryNetwork(seed=0)
    server = BootstrapStandIn(network, peer_identity(50), OUR_CHARTER)
    caller = make_request_only_caller(network, NEWCOMER, HELLO_WITHOUT_PASSPORT)
    server_starts: list[asyncio.Task[None]] = []

    def start_server_after_failure(notice: str) -> None:
        server_starts.append(asyncio.create_task(server.open()))

    _, charter = await ask_charter(caller, [address_of(50)], notify=start_server_after_failure)

    assert charter == OUR_CHARTER
    assert len(server_starts) == 1
