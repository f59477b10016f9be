"""Tests that a peer can take part if its only way out is a squid proxy that allows just port 443.

The network comes from tests/lab/proxy, and `make lab NAME=proxy` runs a larger scenario on it.
"""

from contextlib import ExitStack
from pathlib import Path

from benchmarks.wan.topology import host_outer
from swarm import events
from swarm.sandbox.start import SHARED_VARIABLE
from tests.lab.proxy.squid import has_password
from tests.lab.proxy.world import CAMPUS, NAME, OPEN, PROXY_AT, WITH_LOGIN, World, leave, screen_of, sent_bytes
from tests.needs import NEEDS_EMULATED_NETWORK
from tests.processes.commands import Peer, assert_same_states, descendants, wait_for

pytestmark = NEEDS_EMULATED_NETWORK

HTTP_FORBIDDEN = 403


def trainer_environments(peer: Peer) -> list[bytes]:
    """Return the environment of each trainer process of a running peer."""
    environments = [Path(f"/proc/{pid}/environ").read_bytes() for pid in descendants(peer.pid)]
    return [environment for environment in environments if SHARED_VARIABLE.encode() in environment]


def test_a_peer_behind_squid_trains_with_an_owner_that_the_proxy_refuses(tmp_path: Path) -> None:
    """Ada can reach only the server's port 443, so the server relays the updates that she sends to bo for averaging."""
    with ExitStack() as stack:
        # Both peers are told the proxy's address and password, but only ada's campus network blocks other ways out.
        world = World(tmp_path, stack, hosts=OPEN + 1)
        world.open_server()
        server = world.server
        bo = world.join(world.on(OPEN, WITH_LOGIN), "bo", world.invite)
        ada = world.join(world.on(CAMPUS, WITH_LOGIN), "ada", world.invite_to(f"/dns/{NAME}/tcp/443"))

        # Rounds count both peers.
        world.counted(ada, bo, owner=bo)
        assert f"reachable: through the proxy {PROXY_AT}" in screen_of(ada)
        assert {event.how for event in bo.events_of(events.Reachable)} == {"direct"}, "bo does not need the proxy"
        update_bytes = sent_bytes(ada, "update", bo)
        assert update_bytes > 0
        wait_for("ada's updates in the server's ledger", lambda: sent_bytes(server, "relayed", bo) > update_bytes)

        # Restarting the proxy cuts all tunnels, and ada opens hers again.
        world.squid.start()
        ada.wait_for_note("is open again")
        world.counted(ada, bo, owner=bo)
        assert f"the tunnel to {NAME}:443 through the proxy {PROXY_AT} was cut" in screen_of(ada)
        assert_same_states(server, ada, bo)

        # Ada has asked the proxy for bo's address only once.
        address_of_bo = f"{host_outer(OPEN)}:{bo.events_of(events.Reachable)[0].port}"
        assert world.squid.asked(HTTP_FORBIDDEN).count(address_of_bo) == 1

        # The proxy's password reaches neither the trainer, nor the state folder, nor the screen.
        environments = trainer_environments(ada)
        leave(ada)
        state_files = [file.read_bytes() for file in ada.state.rglob("*") if file.is_file()]
        assert environments
        assert state_files
        for content in (*environments, *state_files, screen_of(ada).encode()):
            assert not has_password(content)
