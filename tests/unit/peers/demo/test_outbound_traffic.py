"""Tests how the demo sums up what has left each region, from the ledgers in which its peers log all that they send."""

from pathlib import Path

import pytest

from peers.demo.peer import Destination, PilotPeer, ledger_digests, summarize_outbound_traffic
from swarm.errors import StateError
from swarm.identity.key import Identity
from swarm.net.audited import DIRECTORY
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.permit import Kind
from tests.unit.peers.demo.sample_result import EU
from tests.unit.peers.demo.unstarted_peers import make_unstarted_peer


def make_peer(region: str, state: Path) -> PilotPeer:
    state.mkdir()
    return make_unstarted_peer(Identity.generate().peer_id, region, state)


def write_ledger(peer: PilotPeer, *messages: tuple[str, Kind, int]) -> None:
    """Log messages, each as recipient, kind and size in bytes, and then one policy decision, which sends nothing."""
    with Ledger(peer.ledger, lambda: 0.0) as ledger:
        for recipient, kind, size_bytes in messages:
            ledger.record(recipient, kind, b"x" * size_bytes, "permit")
        ledger.note(b"decided", "permit")


def append_half_a_line(peer: PilotPeer, start_of_line: bytes) -> None:
    """Leave the ledger as a peer does that is killed while it writes."""
    with peer.ledger.open("ab") as file:
        file.write(start_of_line)


def test_sent_bytes_are_counted_by_kind_and_destination(tmp_path: Path) -> None:
    berlin = make_peer("eu", tmp_path / "berlin")
    paris = make_peer("eu", tmp_path / "paris")
    hanoi = make_peer("sea", tmp_path / "hanoi")
    peers = [berlin, paris, hanoi]
    bootstrap_id = Identity.generate().peer_id
    write_ledger(
        berlin,
        (paris.id, Kind.UPDATE, 100),
        (hanoi.id, Kind.SUM, 30),
        (bootstrap_id, Kind.VOTE, 7),
        (DIRECTORY, Kind.ANNOUNCE, 5),
    )
    write_ledger(paris, (berlin.id, Kind.RESULT, 11), ("127.0.0.1:9", Kind.ANNOUNCE, 2))
    write_ledger(hanoi, (berlin.id, Kind.RESULT, 40))
    append_half_a_line(paris, b'{"n":3,"torn')
    digests_before_builds = ledger_digests(peers)
    append_half_a_line(hanoi, b'{"n":2,"to')

    traffic = summarize_outbound_traffic(peers, bootstrap_id, digests_before_builds)

    assert traffic["eu"].by_kind == {"update": 100, "sum": 30, "vote": 7, "announce": 5 + 2, "result": 11}
    assert traffic["eu"].by_place == {
        Destination.HOME: 100 + 11,
        Destination.ABROAD: 30,
        Destination.BOOTSTRAP: 7,
        Destination.DIRECTORY: 5,
        Destination.ELSEWHERE: 2,
    }
    assert traffic["sea"].by_place == {Destination.ABROAD: 40}
    assert traffic["eu"].ledgers[berlin.id].is_unchanged
    assert traffic["eu"].ledgers[paris.id].is_unchanged
    assert not traffic["sea"].ledgers[hanoi.id].is_unchanged
    assert traffic["eu"].ledgers[berlin.id].entries == 5, "four messages and the decision"
    assert traffic["eu"].ledgers[berlin.id].verdict == "self-consistent, unwitnessed"


def test_missing_ledger_is_an_error(tmp_path: Path) -> None:
    peer = make_unstarted_peer(EU, "eu", tmp_path)

    with pytest.raises(StateError, match="cannot read the ledger"):
        ledger_digests([peer])
