"""Tests a swarm of three real peers: their rounds and ledgers, a late joiner, and the death of a subprocess.

The `fleet` fixture has the running peers ada and bo in Germany, and cy in Japan. Only cy has the built-in trainer.
"""

import json
import os
import re
import signal
import urllib.request
from collections import Counter

import pytest
from prometheus_client.parser import text_string_to_metric_families

from swarm import events
from swarm.sandbox.levels import LADDER
from swarm.sovereignty.auditing.audit import audit
from swarm.sovereignty.auditing.reconcile import reconcile
from swarm.sovereignty.ledger import read_totals
from tests.long import LONG, long_after
from tests.processes.commands import (
    PEER_SUBPROCESSES,
    STAND_IN_TRAINER,
    Peer,
    assert_same_states,
    digests_by_round,
    wait_for,
    wait_until_ended,
)
from tests.processes.conftest import Fleet, free_port

NAME_IN_ERROR = {"swarm.node": "node process", "peers.training.trainer": "trainer process", "p2pd": "p2pd"}
"""What a peer's error message calls each of its subprocesses."""


def assert_ledger_is_complete(peer: Peer, expected_kinds: set[str]) -> None:
    """Check that a peer's ledger has these kinds of entries, a permit for each, and all bytes that the peer reports."""
    reported_bytes = peer.events_of(events.BytesOut)[-1].by_kind
    entries = peer.ledger()
    for entry in entries:
        assert entry["permit"]
        assert entry["peer"]
        sends_nothing = entry["kind"] == "decision"
        assert (entry["bytes"] > 0) != sends_nothing
    assert expected_kinds <= {entry["kind"] for entry in entries}, reported_bytes

    recorded_bytes = read_totals(peer.state / "ledger.jsonl")
    for kind, size_bytes in reported_bytes.items():
        assert recorded_bytes[kind] >= size_bytes


def test_three_peers_hold_the_same_base_and_every_byte_has_a_permit(fleet: Fleet) -> None:
    ada, bo, cy = fleet["ada"], fleet["bo"], fleet["cy"]
    next_round = max(ada.round, bo.round, cy.round) + 1
    for peer in (ada, bo, cy):
        peer.wait_for_round(next_round)

    assert next_round in digests_by_round(ada, bo, cy)
    assert_same_states(ada, bo, cy)

    # Each peer reports how its trainer and its node are isolated, and has refused no message.
    for peer in (ada, bo, cy):
        (ready,) = peer.events_of(events.TrainerReady)
        assert ready.isolation in LADDER
        assert ready.detail
        assert any("the node process" in note.text and "the data" in note.text for note in peer.events_of(events.Note))
        assert not peer.events_of(events.FrameRefused)

    # Ada and bo send updates to each other. Cy is alone in its region, so it only sends that region's sum abroad.
    assert_ledger_is_complete(ada, {"update", "result", "announce"})
    assert_ledger_is_complete(bo, {"update", "result", "announce"})
    assert_ledger_is_complete(cy, {"sum", "result", "announce"})


def test_peer_reports_the_time_spent_before_its_first_counted_update(fleet: Fleet) -> None:
    cy = fleet["cy"]

    counted = cy.wait_for(events.FirstCounted)

    phases = ("imports_s", "daemon_s", "charter_s", "directory_s", "state_s", "steps_s", "round_s")
    durations_s = [getattr(counted, phase) for phase in phases]
    assert min(durations_s) >= 0.0, counted
    assert counted.seconds == pytest.approx(sum(durations_s)), counted
    assert counted.imports_s > 0.0
    assert counted.trainer_imports_s > 0.0
    expected_line = rf"first contribution counted.*round {counted.round}, {counted.seconds:.1f} s after the start"
    wait_for("the line in the terminal", lambda: re.search(expected_line, cy.stdout) is not None)


def assert_notarised(peer: Peer, notaries: list[Peer]) -> None:
    """Wait until each notary holds a proven hash of the peer's ledger, and check that an audit accepts the ledger."""
    ledger = peer.state / "ledger.jsonl"
    notary_folders = [notary.state for notary in notaries]
    # An exchange that was cut off leaves a further file with an unproven hash, so wait for exactly these files.
    receipts = {str(folder / "witness" / f"{peer.id}.jsonl") for folder in notary_folders}
    wait_for("a receipt at every notary", lambda: receipts <= set(audit(ledger, notary_folders, None).witnesses))

    report = audit(ledger, notary_folders, None)
    assert report.verdict == "witnessed"
    assert report.peer == peer.id
    assert report.witnessed_entries > 0
    assert not peer.events_of(events.LedgerForked)


def test_peers_notarise_each_others_ledgers(fleet: Fleet) -> None:
    ada, bo, cy = fleet["ada"], fleet["bo"], fleet["cy"]

    assert_notarised(ada, notaries=[bo, cy])
    assert_notarised(bo, notaries=[ada, cy])
    assert_notarised(cy, notaries=[ada, bo])

    # The ledgers of two peers agree on what they have sent each other.
    for peer, other_peer in ((ada, bo), (cy, ada)):
        comparison = reconcile(peer.state / "ledger.jsonl", other_peer.state / "ledger.jsonl")
        assert not comparison.faults
        assert all(direction.agreed_frames > 0 for direction in comparison.directions)


def scrape_metrics(port: int) -> Counter[str]:
    """Read a peer's metrics as Prometheus does, and return the sum of the samples of each name."""
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=20) as answer:
        text = answer.read().decode()
    sums: Counter[str] = Counter()
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            sums[sample.name] += sample.value
    return sums


@LONG
def test_without_the_bootstrap_node_a_fresh_peer_joins_through_another(fleet: Fleet) -> None:
    ada = fleet["ada"]
    dead_address = fleet.bootstrap.start()
    fleet.bootstrap.kill()
    fleet.wait_for_rounds_without_cy()
    round_before_join = ada.round
    port = free_port()

    # Dee gets two addresses, of which only ada's works. She downloads the state and contributes.
    dee = fleet.start("dee", "--json", "--metrics", port, "--join", ada.address, *STAND_IN_TRAINER, join=dead_address)
    ready = dee.wait_for(events.StateReady)
    assert isinstance(ready, events.StateReady)
    assert ready.source == "download"
    assert ready.round >= round_before_join
    assert ready.bytes_received > 0
    dee.wait_for_own_update()

    # Her metrics show that.
    wait_for("her traffic", lambda: scrape_metrics(port)["tapestry_border_bytes_total"] > 0)
    wait_for("her speed", lambda: scrape_metrics(port)["tapestry_tokens_per_second"] > 0)
    metrics = scrape_metrics(port)
    assert metrics["tapestry_round"] >= round_before_join
    assert metrics["tapestry_round_seconds"] > 0
    assert metrics["tapestry_frames_refused_total"] == 0

    # Her final report names the same state that the others have for that round.
    assert dee.end(signal.SIGTERM) == 0, dee.stderr
    report = json.loads(dee.stdout)
    last_round = report["rounds_committed"]
    assert last_round >= round_before_join
    ada.wait_for_round(last_round)
    assert digests_by_round(ada, fleet["bo"])[last_round] == {report["base_digest"]}


@pytest.mark.parametrize("victim", long_after(1, PEER_SUBPROCESSES))
def test_peer_that_loses_a_subprocess_reports_it_and_the_others_continue(fleet: Fleet, victim: str) -> None:
    cy = fleet["cy"]
    subprocesses = [cy.child(name) for name in PEER_SUBPROCESSES]

    os.kill(cy.child(victim), signal.SIGKILL)

    assert cy.end() == 1
    assert len(cy.stderr.splitlines()) == 1, cy.stderr
    assert cy.stderr.startswith("tapestry: ")
    assert NAME_IN_ERROR[victim] in cy.stderr
    wait_until_ended(subprocesses)
    fleet.wait_for_rounds_without_cy()
