"""Tests that a peer can take part if its only way out is a squid proxy that allows just port 443.

`make lab NAME=proxy` runs a larger scenario. If this user cannot create network namespaces, the test asserts that
the lab reports that in one line.
"""

from contextlib import ExitStack
from pathlib import Path

from benchmarks.wan.topology import host_outer
from swarm import events
from swarm.sandbox.start import SHARED_VARIABLE
from tests.lab.proxy.squid import has_password
from tests.lab.proxy.world import CAMPUS, NAME, OPEN, PROXY_AT, WITH_LOGIN, World, leave, screen_of, sent_bytes
from tests.processes.commands import descendants, digests_by_round, wait_for
from tests.processes.namespace_support import refusal_expected_where_impossible


def test_a_peer_behind_squid_trains_with_an_owner_that_the_proxy_refuses(tmp_path: Path) -> None:
    with refusal_expected_where_impossible(), ExitStack() as stack:
        world = World(tmp_path, stack, hosts=OPEN + 1)
        world.open_server()
        server = world.server
        bo = world.join(world.on(OPEN, WITH_LOGIN), "bo", world.invite)
        ada = world.join(world.on(CAMPUS, WITH_LOGIN), "ada", world.invite_to(f"/dns/{NAME}/tcp/443"))
        world.counted(ada, bo, owner=bo)
        assert f"reachable: through the proxy {PROXY_AT}" in screen_of(ada)
        assert {event.how for event in bo.events_of(events.Reachable)} == {"direct"}, "it has no need of its proxy"
        parts_bytes = sent_bytes(ada, "update", bo)
        assert parts_bytes > 0
        wait_for("the parts in the relay's ledger", lambda: sent_bytes(server, "relayed", bo) > parts_bytes)

        world.squid.start()  # anew, which cuts all tunnels
        ada.wait_for(events.Note, lambda note: "is open again" in note.text)
        world.counted(ada, bo, owner=bo)
        assert f"the tunnel to {NAME}:443 through the proxy {PROXY_AT} was cut" in screen_of(ada)
        assert all(len(found) == 1 for found in digests_by_round(server, ada, bo).values())
        assert world.squid.asked(403).count(f"{host_outer(OPEN)}:{bo.events_of(events.Reachable)[0].port}") == 1

        environments = (Path(f"/proc/{pid}/environ").read_bytes() for pid in descendants(ada.pid))
        trainers = [each for each in environments if SHARED_VARIABLE.encode() in each]
        leave(ada)
        files = [file.read_bytes() for file in ada.state.rglob("*") if file.is_file()]
        assert trainers
        assert files
        assert not any(map(has_password, (*trainers, *files, screen_of(ada).encode())))
