"""Tests that real peers behind real NATs contribute, report how they are reached, and hold the same Shared Base.

tests/lab/nat.py builds the network: a bootstrap node, one public peer, and two peers behind different NAT routers.
"""

import json
import sys
from contextlib import ExitStack
from pathlib import Path

import msgspec

from benchmarks.wan import inside, lab
from swarm import events
from swarm.telemetry.view import View
from tests.lab.nat import (
    BEHIND_NAT,
    BOOTSTRAP,
    LISTEN,
    PUBLIC,
    TOPOLOGY,
    NatFleet,
    rounds_with_all_peers,
    start_nat_fleet,
)
from tests.long import LAB
from tests.needs import NEEDS_EMULATED_NAT
from tests.processes.commands import STAND_IN_TRAINER, Peer, RunningCommand, wait_for, wait_for_bootstrap
from tests.processes.founded_run import FoundedRun

pytestmark = NEEDS_EMULATED_NAT

ROUNDS = 3


def state_digest_of(peer: Peer, round_number: int) -> str:
    peer.wait_for_round(round_number)
    (committed,) = [event for event in peer.events_of(events.RoundCommitted) if event.round == round_number]
    return committed.state_digest


def has_sent_results(peer: Peer) -> bool:
    """Return whether the peer has averaged a chunk for the others."""
    return any(entry["kind"] == "result" for entry in peer.ledger())


def relayed_bytes(peer: Peer) -> int:
    return sum(entry["bytes"] for entry in peer.ledger() if entry["kind"] == "relayed")


def assert_observer_sees_all_peers(fleet: NatFleet) -> None:
    """Check that an observer gets every peer's figures, through relays where needed, and that no peer refuses it."""
    observer = fleet.watch(len(fleet.peers))
    assert observer.end() == 0, observer.stderr

    view = msgspec.json.decode(observer.stdout.encode(), type=View)
    assert {row.peer for row in view.peers} == {peer.id for peer in fleet.peers.values()}
    for row in view.peers:
        assert row.isolation
        assert row.loss is not None
        assert row.sent_bytes > 0
    assert sorted(row.reach for row in view.peers) == ["behind NAT", "behind NAT", "direct"]
    assert not any(peer.events_of(events.FrameRefused) for peer in fleet.peers.values())


def test_two_peers_behind_two_nats_and_a_public_one_train_together(tmp_path: Path) -> None:
    with start_nat_fleet(tmp_path, *STAND_IN_TRAINER) as fleet:
        public_peer = fleet.peers[PUBLIC]
        peers_behind_nat = [fleet.peers[host] for host in BEHIND_NAT]
        for peer in fleet.peers.values():
            peer.wait_for(events.StateReady)
        wait_for(f"{ROUNDS} rounds with updates of all three", lambda: len(rounds_with_all_peers(fleet)) >= ROUNDS)

        # Each peer has found out how others can reach it.
        reachable = public_peer.events_of(events.Reachable)[-1]
        assert reachable.how == "direct"
        assert not reachable.relays
        for peer in peers_behind_nat:
            reachable = peer.events_of(events.Reachable)[-1]
            assert reachable.how == "behind NAT"
            assert reachable.relays

        # All hold the same state, and only the peer that can be dialled has done the averaging.
        shared_round = rounds_with_all_peers(fleet)[ROUNDS - 1].round
        assert len({state_digest_of(peer, shared_round) for peer in fleet.peers.values()}) == 1
        assert has_sent_results(public_peer)
        assert not any(has_sent_results(peer) for peer in peers_behind_nat)

        assert_observer_sees_all_peers(fleet)
        wait_for("relayed bytes", lambda: all(relayed_bytes(peer) > 0 for peer in peers_behind_nat))
        assert relayed_bytes(public_peer) == 0


@LAB
def test_founder_trusts_a_volunteer_behind_nat(cleanup: ExitStack, tmp_path: Path) -> None:
    with lab.start_lab(TOPOLOGY) as network:

        def on_host(host: int) -> tuple[str, ...]:
            return (
                sys.executable,
                "-m",
                inside.__name__,
                str(network.namespace_of(host)),
                sys.executable,
                "-m",
                "peers",
            )

        run = FoundedRun(tmp_path, cleanup, is_public=True)
        options = ("--stay", "--json", "--charter", run.charter, "--listen", LISTEN)
        server = Peer(tmp_path / "server", *options, subcommand="bootstrap", command=on_host(BOOTSTRAP))
        cleanup.callback(server.kill)
        invite = wait_for_bootstrap(server)["invite"]
        options = (invite, "--data", run.data, "--listen", LISTEN, *STAND_IN_TRAINER)
        volunteer = Peer(tmp_path / "ada", *options, subcommand="join", command=on_host(BEHIND_NAT[0]))
        cleanup.callback(volunteer.kill)
        volunteer.wait_for(events.FirstCounted)
        volunteer.wait_for(events.Reachable, lambda event: event.how == "behind NAT")

        options = ("trust", invite, "--identity", run.founder_key, "--json", volunteer.id)
        trust = RunningCommand("run", *options, command=on_host(BEHIND_NAT[1]))

        assert trust.end() == 0, trust.stderr
        assert json.loads(trust.stdout)["member"] == "founder"
        volunteer.wait_for(events.Note, lambda event: "has admitted this peer" in event.text)
