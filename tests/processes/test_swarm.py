"""Three real peers, their node, trainer and daemon processes: rounds, deaths, late joiners, and leaving."""

import json
import os
import re
import signal
import urllib.request
from collections import Counter
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from swarm import events
from swarm.sandbox.levels import LADDER
from swarm.sovereignty.auditing.audit import audit
from swarm.sovereignty.auditing.reconcile import reconcile
from swarm.sovereignty.ledger import read_totals
from tests.long import LONG, long_after
from tests.processes.commands import PEER_SUBPROCESSES, STAND_IN_TRAINER, digests_by_round, is_alive, wait_for
from tests.processes.conftest import Fleet, free_port


def scraped(port: int) -> dict[str, float]:
    """One peer's samples as Prometheus reads them, summed up by name."""
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=20) as answer:
        families = list(text_string_to_metric_families(answer.read().decode()))
    found: Counter[str] = Counter()
    for sample in (sample for family in families for sample in family.samples):
        found[sample.name] += sample.value
    return found


def test_three_peers_hold_the_same_base_and_every_byte_has_a_permit(fleet: Fleet) -> None:
    three = [fleet[name] for name in ("ada", "bo", "cy")]
    together = max(peer.round for peer in three) + 1
    for peer in three:
        peer.wait_for_round(together)
    digests = digests_by_round(*three)
    assert together in digests
    assert all(len(each) == 1 for each in digests.values()), digests
    for peer in three:
        (ready,) = peer.events_of(events.TrainerReady)
        assert ready.isolation in LADDER
        assert ready.detail
        assert any("the node process" in note.text and "the data" in note.text for note in peer.events_of(events.Note))
        reported = peer.events_of(events.BytesOut)[-1].by_kind
        lines = peer.ledger()
        assert all(line["permit"] and line["peer"] for line in lines)
        assert all((line["bytes"] > 0) == (line["kind"] != "decision") for line in lines)
        # A peer alone in its region has no owner there to send its update to: a sum crosses the border.
        gives = "sum" if peer is fleet["cy"] else "update"
        assert {gives, "result", "announce"} <= {line["kind"] for line in lines}, reported
        totals = read_totals(peer.state / "ledger.jsonl")
        assert all(totals[kind] >= count for kind, count in reported.items())
        assert not peer.events_of(events.FrameRefused)


def test_peer_reports_the_time_spent_before_its_first_counted_update(fleet: Fleet) -> None:
    counted = fleet["cy"].wait_for(events.FirstCounted)
    names = ("imports_s", "daemon_s", "charter_s", "directory_s", "state_s", "steps_s", "round_s")
    parts_s = [getattr(counted, name) for name in names]
    assert min(parts_s) >= 0.0, counted
    assert counted.seconds == pytest.approx(sum(parts_s)), counted
    assert counted.imports_s > 0.0
    assert counted.trainer_imports_s > 0.0
    expected = rf"first contribution counted.*round {counted.round}, {counted.seconds:.1f} s after the start"
    wait_for("the line in the terminal", lambda: re.search(expected, fleet["cy"].stdout) is not None)


def test_peers_notarise_each_others_ledgers(fleet: Fleet) -> None:
    three = [fleet[name] for name in ("ada", "bo", "cy")]
    for peer in three:
        others = [other.state for other in three if other is not peer]
        ledger = peer.state / "ledger.jsonl"

        def is_witnessed_by_both(ledger: Path = ledger, others: list[Path] = others, peer_id: str = peer.id) -> bool:
            """An exchange that was cut off leaves a further file, with a head that is not proven."""
            proven = {str(other / "witness" / f"{peer_id}.jsonl") for other in others}
            return proven <= set(audit(ledger, others, None).witnesses)

        wait_for("a head that both others hold", is_witnessed_by_both)
        found = audit(ledger, others, None)
        assert found.verdict == "witnessed"
        assert found.peer == peer.id
        assert found.witnessed_entries > 0
        assert not peer.events_of(events.LedgerForked)
    for one, other in ((three[0], three[1]), (three[2], three[0])):
        found = reconcile(one.state / "ledger.jsonl", other.state / "ledger.jsonl")
        assert not found.faults
        assert all(each.agreed_frames > 0 for each in found.directions)


@LONG
def test_without_the_bootstrap_node_a_fresh_peer_joins_through_another(fleet: Fleet) -> None:
    dead = fleet.bootstrap.start()
    fleet.bootstrap.kill()
    fleet.wait_for_rounds_without_cy()
    latest_round = fleet["ada"].round
    port = free_port()
    argv = ("--json", "--metrics", port, "--join", fleet["ada"].address)  # any one of several addresses suffices
    dee = fleet.start("dee", *argv, *STAND_IN_TRAINER, join=dead)
    ready = dee.wait_for(events.StateReady)
    assert isinstance(ready, events.StateReady)
    assert (ready.source, ready.round >= latest_round, ready.bytes_received > 0) == ("download", True, True)
    dee.wait_for(events.RoundCommitted, lambda event: dee.id in event.contributors)
    shown = ("tapestry_border_bytes_total", "tapestry_tokens_per_second")
    wait_for("its figures", lambda: all(scraped(port).get(name, 0.0) > 0 for name in shown))
    figures = scraped(port)
    assert figures["tapestry_round"] >= latest_round
    assert figures["tapestry_round_seconds"] > 0
    assert figures["tapestry_frames_refused_total"] == 0
    assert dee.end(signal.SIGTERM) == 0, dee.stderr
    document = json.loads(dee.stdout)
    last = document["rounds_committed"]
    assert last >= latest_round
    fleet["ada"].wait_for_round(last)
    assert digests_by_round(fleet["ada"], fleet["bo"])[last] == {document["base_digest"]}


@pytest.mark.parametrize("part", long_after(1, PEER_SUBPROCESSES))
def test_peer_that_loses_a_subprocess_reports_it_and_the_others_continue(fleet: Fleet, part: str) -> None:
    peer = fleet["cy"]
    parts = [peer.child(name) for name in PEER_SUBPROCESSES]
    os.kill(peer.child(part), signal.SIGKILL)
    assert peer.end() == 1
    last = peer.stderr.splitlines()
    assert len(last) == 1, last
    named = {"swarm.node": "node process", "peers.training.trainer": "trainer process", "p2pd": "p2pd"}[part]
    assert last[0].startswith("tapestry: ")
    assert named in last[0]
    wait_for("the end of its other parts", lambda: not any(is_alive(pid) for pid in parts))
    fleet.wait_for_rounds_without_cy()
