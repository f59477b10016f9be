"""Tests a run of three real members in two regions: ledgers, observers, newcomers, and peers that die and return.

The `fleet` fixture has the running peers ada and bo in Germany, and cy in Japan. Only cy has the built-in trainer.
The tests share these peers, so their order matters.
"""

import json
import os
import re
import signal
import urllib.request
from collections import Counter
from contextlib import ExitStack, closing
from pathlib import Path

import msgspec
from prometheus_client.parser import text_string_to_metric_families

from swarm import events
from swarm.charter import passport as passports
from swarm.charter.documents import write_document
from swarm.charter.epochs import Rules, apply_document
from swarm.charter.manifest import Member
from swarm.clock import unix_s
from swarm.errors import PassportError
from swarm.identity.key import Identity
from swarm.net import wire
from swarm.net.invite import Invite, encode
from swarm.sandbox.levels import LADDER
from swarm.sovereignty.auditing.audit import audit
from swarm.sovereignty.auditing.reconcile import reconcile
from swarm.sovereignty.ledger import read_totals
from swarm.storage.best_round import read_best_round
from swarm.storage.kept_bases import read_kept_bases
from swarm.storage.past_rounds import restorable_rounds
from swarm.storage.store import KEPT_SNAPSHOTS
from swarm.telemetry.view import View
from tests.governing import make_amendment, make_revocation
from tests.lab.screens.swarm import Dashboard, observer_credentials
from tests.processes.commands import (
    PEER_SUBPROCESSES,
    STAND_IN_TRAINER,
    Peer,
    Terminal,
    arguments_of,
    assert_ends_when_subprocess_dies,
    assert_same_states,
    command_line,
    descendants,
    digests_by_round,
    run_in_process,
    wait_for,
    wait_until_ended,
)
from tests.processes.conftest import Fleet, free_port
from tests.processes.credentials import write_labelled_text
from tests.processes.starting import start_join

CTRL_C = "\x03"


def is_complete(view: View) -> bool:
    """Return whether a dashboard has the figures of three peers, a verified round, and traffic between regions."""
    reporting = [row for row in view.peers if row.isolation and row.loss is not None and row.sent_bytes]
    verified = [row for row in view.rounds if row.verified and row.votes is not None and row.seconds is not None]
    return len(reporting) == 3 and bool(verified) and bool(view.links.names) and view.totals.across_bytes > 0


def kill_supervisor(peer: Peer) -> None:
    """Kill only the peer's top process, and wait until its node, trainer and daemon have ended by themselves."""
    subprocesses = descendants(peer.pid)
    peer.process.kill()
    assert peer.end() == -signal.SIGKILL
    wait_until_ended(subprocesses)


def files_by_round(folder: Path) -> list[Path]:
    """Return the files that are named by a round, oldest first, without any that a kill has left half written."""
    return sorted(path for path in folder.iterdir() if path.name.isdecimal())


def remembered_peers(peer: Peer) -> set[str]:
    """Return the ids of the peers whose addresses this peer has saved in its state folder."""
    path = peer.state / "addresses"
    if not path.exists():
        return set()
    announcements = msgspec.msgpack.decode(path.read_bytes())["announcements"]
    return {wire.decode(announcement, wire.Sealed).author for announcement in announcements}


def daemon_socket_folder(peer: Peer) -> Path:
    """Return the folder in which the libp2p daemon of a running peer has its control socket."""
    command_lines = "\n".join(command_line(pid) for pid in descendants(peer.pid))
    (folder,) = set(re.findall(r"-listen=/unix(\S+)/control\.sock", command_lines))
    return Path(folder)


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


def test_observer_sees_verified_rounds_without_being_a_peer(fleet: Fleet, tmp_path: Path) -> None:
    observer = observer_credentials(fleet.credentials, tmp_path)

    with closing(Dashboard(fleet.bootstrap.start(), *observer.options())) as dashboard:
        wait_for("figures of all three and a verified round", lambda: is_complete(dashboard.view()))
        view = dashboard.view()

    assert not any(row.states_differ for row in view.rounds)
    assert {row.region for row in view.peers} == {"eu", "asia"}
    assert len(view.peers) == 3
    assert any(entry["kind"] == "observed" for entry in fleet["ada"].ledger())
    for name in ("ada", "bo", "cy"):
        assert not fleet[name].events_of(events.FrameRefused)


def test_stopped_node_catches_up_while_the_others_continue(fleet: Fleet) -> None:
    cy = fleet["cy"]
    node_pid = cy.child("swarm.node")

    os.kill(node_pid, signal.SIGSTOP)
    try:
        stopped_round = cy.round
        for name in ("ada", "bo"):
            fleet[name].wait_for_round(stopped_round + 3)
    finally:
        os.kill(node_pid, signal.SIGCONT)

    cy.wait_for(events.CaughtUp, lambda event: event.to_round > stopped_round)
    cy.wait_for_own_update(after_round=stopped_round + 1)
    assert_same_states(fleet["ada"], fleet["bo"], cy)


def test_killing_the_supervisor_ends_all_children_and_the_same_command_resumes(fleet: Fleet) -> None:
    """This leaves cy with the stand-in trainer."""
    cy = fleet["cy"]
    command_lines = [command_line(pid) for pid in descendants(cy.pid)]
    for name in PEER_SUBPROCESSES:
        assert any(name in line for line in command_lines)
    round_before_kill = cy.round
    cy_id = cy.id
    first_record = cy.state / "records" / f"{1:09d}"
    first_record_written_ns = first_record.stat().st_mtime_ns

    kill_supervisor(cy)
    fleet.wait_for_rounds_without_cy()

    # Restarted in a terminal, it is the same peer, has lost no round, and shows its status line.
    terminal = Terminal()
    restarted = fleet.start("cy", terminal_fd=terminal.fd)
    restarted.wait_for_own_update()
    assert restarted.id == cy_id
    assert restarted.events_of(events.StateReady)[0].round >= round_before_kill
    status_line = r"(?s)3 peers · loss \d\.\d+ · [\d,]+ tokens/s.*given so far"
    wait_for("the status line", lambda: re.search(status_line, terminal.text) is not None)

    # Ctrl+C reaches every process of the terminal. The peer stops cleanly and says what it has saved.
    terminal.type(CTRL_C)
    assert restarted.end() == 0, terminal.text
    terminal.close()
    stopped = restarted.events_of(events.NodeStopped)[-1]
    assert stopped.round == restarted.round
    assert str(restarted.state) in stopped.saved
    assert f"saved {stopped.saved}" in terminal.text
    assert f"Shared Base of round {stopped.round}" in terminal.text
    assert "Traceback" not in terminal.text

    # The next start resumes from what was saved.
    fleet.stand_ins = (*fleet.stand_ins, "cy")
    resumed = fleet.start("cy")
    fleet.start_all()
    (ready,) = resumed.events_of(events.StateReady)
    assert ready.round >= stopped.round
    assert first_record.stat().st_mtime_ns == first_record_written_ns, "it must not download its records again"


def assert_refused(arguments: list[str], cause: str) -> None:
    """Check that a command fails with one line that contains `cause`."""
    result = run_in_process(*arguments)
    assert result.returncode == 1
    assert cause in result.stderr
    assert result.stderr.count("\n") == 1


def test_member_admits_a_waiting_peer(fleet: Fleet, cleanup: ExitStack, tmp_path: Path) -> None:
    credentials = fleet.credentials
    invite = encode(Invite(credentials.run_id, (fleet.bootstrap.start(),)))
    member_key = tmp_path / "ada.key"
    credentials.members["ada"].save(member_key)
    stranger_key = tmp_path / "stranger.key"
    Identity.generate().save(stranger_key)

    # A peer without a passport waits, and prints the command with which a member can admit it.
    data = write_labelled_text(tmp_path / "data", "newcomer")
    newcomer = start_join(cleanup, tmp_path / "state", invite, "--data", data, *STAND_IN_TRAINER)
    wait_for("the command for a member", lambda: "waiting until a member" in newcomer.stdout)
    (admit_command,) = re.findall(r"tapestry admit .*", newcomer.stdout)

    # The command fails for a peer that is not waiting, and with the key of somebody who is no member.
    for_another_peer = re.sub(r"(?<= )12D3\w+", Identity.generate().peer_id, admit_command)  # peer ids begin with 12D3
    assert_refused(arguments_of(for_another_peer, KEY=member_key, COUNTRY="Germany"), "waits for this run")
    assert_refused(arguments_of(admit_command, KEY=stranger_key, COUNTRY="Germany"), "is not the key of a member")
    assert newcomer.events_of(events.NodeStarted) == []

    # With a member's key it succeeds, and the newcomer trains as a peer of that member.
    admitted = run_in_process(*arguments_of(admit_command, KEY=member_key, COUNTRY="Germany"))
    assert admitted.returncode == 0, admitted.stderr
    assert "DE (Germany)" in admitted.stdout, admitted.stderr
    newcomer.wait_for_own_update()
    assert newcomer.events_of(events.NodeStarted)[0].member == "ada"
    assert newcomer.end(signal.SIGTERM) == 0, newcomer.stderr


def scrape_metrics(port: int) -> Counter[str]:
    """Read a peer's metrics as Prometheus does, and return the sum of the samples of each name."""
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=20) as answer:
        text = answer.read().decode()
    sums: Counter[str] = Counter()
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            sums[sample.name] += sample.value
    return sums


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


def test_peer_that_loses_its_daemon_reports_it_and_the_others_continue(fleet: Fleet) -> None:
    assert_ends_when_subprocess_dies(fleet["bo"], "p2pd", name_in_error="p2pd")

    survivors = (fleet["ada"], fleet["cy"])
    for peer in survivors:
        peer.wait_for_round(peer.round + 2)
    assert_same_states(*survivors)


def test_killed_peer_rejoins_through_known_peers_when_the_bootstrap_node_is_dead(fleet: Fleet) -> None:
    """Its newest snapshot is damaged too, so it must rebuild its state from the one before and the rounds since."""
    bootstrap_address = fleet.bootstrap.start()
    bo = fleet["bo"]
    bo_id = bo.id
    bo.wait_for(events.CheckpointSaved, lambda event: event.round > 1)
    wait_for("the addresses of the two others", lambda: remembered_peers(bo) >= {fleet["ada"].id, fleet["cy"].id})
    old_socket_folder = daemon_socket_folder(bo)
    assert old_socket_folder.exists()

    # Kill the bootstrap node and bo, and cut off the end of bo's newest snapshot.
    fleet.bootstrap.kill()
    kill_supervisor(bo)
    snapshots = files_by_round(bo.state / "snapshots")
    kept_for_withdrawal = {base.snapshot for base in read_kept_bases(bo.state)}
    best = read_best_round(bo.state)
    kept_for_best = None if best is None else restorable_rounds(bo.state).get(best.round)
    others = [path for path in snapshots if int(path.name) not in {*kept_for_withdrawal, kept_for_best}]
    assert len(snapshots) >= KEPT_SNAPSHOTS
    assert len(others) <= KEPT_SNAPSHOTS + 1, "one more exists until the oldest is removed"
    last_committed_round = int(files_by_round(bo.state / "records")[-1].name)
    newest_snapshot = snapshots[-1]
    newest_snapshot.write_bytes(newest_snapshot.read_bytes()[:-1000])

    restarted = fleet.start("bo", join=bootstrap_address)
    ready = restarted.wait_for(events.StateReady)

    assert restarted.id == bo_id
    assert ready.round >= last_committed_round
    notes = " | ".join(note.text for note in restarted.events_of(events.Note))
    assert f"cannot reach {bootstrap_address}: entering through" in notes
    assert f"snapshot of round {int(newest_snapshot.name)} is damaged" in notes
    assert not old_socket_folder.exists(), "the restart must remove what the killed daemon left behind"
    restarted.wait_for_own_update()


def members_by_peer(dashboard: Dashboard) -> dict[str, str]:
    return {row.peer: row.member for row in dashboard.view().peers}


def test_member_is_admitted_and_its_peer_revoked_while_the_run_continues(fleet: Fleet, tmp_path: Path) -> None:
    """A node picks up amendments and revocations from its folder `governance`, and passes them on to the others.

    This changes the run's rules for good, so it comes last.
    """
    credentials = fleet.credentials
    first_peers = [fleet[name] for name in credentials.members]

    # All members sign an amendment that adds the member "di", and it is given to one peer.
    new_member = Identity.generate()
    first_rules = Rules.genesis(credentials.charter)
    signers = list(credentials.members.values())
    members = (*credentials.charter.members, Member(name="di", key=new_member.peer_id))
    admission = make_amendment(first_rules, signers, members=members, reason="di joins the consortium")
    (fleet["ada"].state / "governance" / "di joins.json").write_bytes(admission)
    for peer in first_peers:
        peer.wait_for(events.RulesInForce, lambda event: event.epoch == 1)
    fleet["cy"].wait_for_round(fleet["cy"].round + 1)

    # The new member's peer joins. It learns the amendment from the bootstrap node, which got it from the others.
    credentials.peers["eve"] = Identity.generate()
    newcomer_id = credentials.peers["eve"].peer_id
    charter = apply_document(first_rules, admission).charter
    passport = passports.issue(
        new_member, charter, newcomer_id, "DE", charter.run.expires, unix_s(), run=credentials.run_id
    )
    passport_path = tmp_path / "di.passport"
    write_document(passport_path, passports.encode(passport), PassportError)
    newcomer = fleet.start("eve", "--passport", passport_path, *STAND_IN_TRAINER)
    newcomer.wait_for_updates_of([newcomer_id])
    assert newcomer.events_of(events.NodeStarted)[-1].member == "di"
    with closing(Dashboard(fleet.bootstrap.start())) as dashboard:
        wait_for("the newcomer on a stranger's dashboard", lambda: members_by_peer(dashboard).get(newcomer_id) == "di")

    # The member revokes that passport, which ends the peer with a short message.
    revoked = make_revocation(credentials.run_id, new_member.peer_id, [new_member], passport=passports.digest(passport))
    (fleet["bo"].state / "governance" / "stolen.json").write_bytes(revoked)
    assert newcomer.end() == 1
    assert "no longer admits this peer (revoked)" in newcomer.stderr
    assert newcomer.stderr.count("\n") <= 2

    # The others continue without it, and agree on the state.
    later_round = max(peer.round for peer in first_peers) + 2
    for peer in first_peers:
        peer.wait_for_round(later_round)
        assert newcomer_id not in peer.events_of(events.RoundCommitted)[-1].peers
    assert len(digests_by_round(*first_peers)[later_round]) == 1
