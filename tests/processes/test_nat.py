"""Tests that real peers behind real NATs contribute, report how they are reached, and hold the same Shared Base.

tests/lab/nat.py builds the network: a bootstrap node, one public peer, and two peers behind different NAT routers.
If this user cannot create network namespaces, the test asserts that the lab reports that in one line.
"""

from pathlib import Path

import msgspec

from swarm import events
from swarm.telemetry.view import View
from tests.lab.nat import BEHIND_NAT, PUBLIC, NatFleet, rounds_with_all_peers, start_nat_fleet
from tests.processes.commands import STAND_IN_TRAINER, Peer, wait_for
from tests.processes.namespace_support import refusal_expected_where_impossible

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
    with refusal_expected_where_impossible(nat=True), start_nat_fleet(tmp_path, *STAND_IN_TRAINER) as fleet:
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
