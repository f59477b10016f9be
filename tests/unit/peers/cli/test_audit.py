"""The output and the exit codes of `tapestry audit`, which checks a peer's ledger of the messages that it has sent.

A peer signs *heads*, which are hashes of its ledger so far. A *notary* is another peer that keeps such a head, and the
entries which that covers are *witnessed*. The recipient of a message, or *frame*, *countersigns* it with a receipt, so
that two ledgers can be *reconciled*.
"""

import json
from pathlib import Path

import pytest

from swarm.sovereignty import statements
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.simulation import CREATED_S
from tests.unit.peers.cli.audit_command import run_audit
from tests.unit.peers.cli.invoking import expect_refusal, expect_usage_error, run_for_json
from tests.unit.peers.tools.lineage.state_folders import write_state_folder
from tests.unit.sovereignty.ledgers import ADA, BO, PeerWithLedger


@pytest.fixture
def bo(tmp_path: Path) -> PeerWithLedger:
    return PeerWithLedger(tmp_path / "bo", BO)


@pytest.fixture
def ada(tmp_path: Path, bo: PeerWithLedger) -> PeerWithLedger:
    """A peer with seven entries. It sent the first five to Bo, who countersigned four and keeps a head of all five."""
    ada = PeerWithLedger(tmp_path / "ada", ADA)
    frames = ada.send(BO.peer_id, frames=5)
    bo.countersign(ADA.peer_id, frames[:4])
    bo.send("directory", frames=1)
    bo.notarise(ada.sign())
    bo.sign()
    ada.send("directory", frames=2)
    return ada


def test_verify_takes_a_ledger_or_its_folder(ada: PeerWithLedger) -> None:
    for path in (ada.path, ada.folder):
        assert "self-consistent, unwitnessed: 7 entries" in run_audit("verify", path).stdout


def test_verify_with_a_notary_tells_witnessed_entries_from_later_ones(ada: PeerWithLedger, bo: PeerWithLedger) -> None:
    output = run_audit("verify", ada.path, "--notary", bo.folder).stdout

    assert output.splitlines()[2].startswith("witnessed: 7 entries")
    assert "unwitnessed tail: 2 entries" in output
    assert f"an unidentified machine (…{BO.peer_id[-8:]}): member unknown, country unknown" in output


def test_verify_takes_a_notarys_single_file_and_reports_as_json(ada: PeerWithLedger, bo: PeerWithLedger) -> None:
    notary_file = bo.folder / "witness" / f"{ADA.peer_id}.jsonl"

    report = run_for_json("audit", "verify", ada.path, "--notary", notary_file)

    assert report["peer"] == ADA.peer_id
    assert report["witnessed_entries"] == 5
    assert report["unwitnessed_entries"] == 2
    assert report["faults"] == []
    assert report["witnesses"] == [str(notary_file)]


def test_verify_says_what_is_wrong_in_one_line_and_exits_1(ada: PeerWithLedger) -> None:
    lines = ada.lines
    del lines[2]
    ada.rewrite(lines)

    refusal = expect_refusal("audit", "verify", ada.path)
    report = json.loads(run_audit("verify", ada.path, "--json", code=1).stdout)

    assert "line 3: entries 2 to 2 are missing" in refusal
    assert report["verdict"] == "refuted"
    assert report["faults"]


def test_reconcile_names_the_frame_without_a_receipt(ada: PeerWithLedger, bo: PeerWithLedger) -> None:
    output = run_audit("reconcile", ada.folder, bo.folder).stdout
    report = run_for_json("audit", "reconcile", ada.path, bo.path)

    assert "4 frames" in output
    assert "sent and not countersigned: 1 frames" in output
    assert report["agrees"] is False
    assert report["directions"][0]["sent_only_entries"] == [4]  # the index of the fifth


def test_reconcile_refuses_a_receipt_for_a_frame_that_the_ledger_lacks(ada: PeerWithLedger, bo: PeerWithLedger) -> None:
    bo.countersign(ADA.peer_id, [b"off the record"])

    assert "does not have" in expect_refusal("audit", "reconcile", ada.folder, bo.folder)


@pytest.mark.parametrize("tier", ["public", "consortium", "private"])
def test_ledger_export_verifies_without_any_other_file(ada: PeerWithLedger, tmp_path: Path, tier: str) -> None:
    """The *tier* decides how much of each entry is disclosed. An export ends at the last signed head."""
    export = tmp_path / "elsewhere" / "export.jsonl"
    export.parent.mkdir()

    report = run_for_json("audit", "export", ada.folder, "--tier", tier, "--out", export)

    assert report["exported"] == 5
    assert report["size"] == 5
    assert report["tier"] == tier
    assert "verified against the signed head: 5 of 5 entries" in run_audit("verify", export).stdout

    export.write_bytes(export.read_bytes().replace(b'"bytes":2', b'"bytes":3'))
    assert "not the ones the head was signed over" in run_audit("verify", export, code=1).stderr


def test_usage_errors_exit_2(ada: PeerWithLedger, bo: PeerWithLedger, tmp_path: Path) -> None:
    export = tmp_path / "export.jsonl"
    run_audit("export", ada.path, "--out", export)
    missing = tmp_path / "none"
    folder_without_ledger = bo.folder / "witness"

    for argv in (
        ("verify", missing),
        ("verify", folder_without_ledger),
        ("verify", ada.path, "--notary", missing),
        ("verify", ada.path, "--peer", "no-peer-id"),
        ("verify", export, "--notary", bo.folder),
        ("reconcile", ada.path, missing),
        ("export", ada.path, "--out", ada.path),
        ("export", ada.path, "--out", tmp_path / "new", "--tier", "secret"),
        ("export", ada.path, "--out", tmp_path / "new", "--kind", "gossip"),
        ("export", ada.path),
    ):
        expect_usage_error("audit", *argv)


def test_a_ledger_without_a_signed_head_is_not_exported(ada: PeerWithLedger, tmp_path: Path) -> None:
    (ada.folder / "heads.jsonl").unlink()

    run_audit("export", ada.path, "--out", tmp_path / "new", code=1)

    assert not (tmp_path / "new").exists()


def test_help_names_every_command() -> None:
    output = run_audit("--help").stdout

    for command in ("verify", "reconcile", "export"):
        assert command in output


def test_a_notary_without_heads_is_reported_but_is_no_failure(ada: PeerWithLedger, tmp_path: Path) -> None:
    folder_named_like_a_file = tmp_path / "folder.jsonl"
    folder_named_like_a_file.mkdir()
    empty_file = tmp_path / "empty.jsonl"
    statements.replace(empty_file, [])

    run_audit("verify", ada.path, "--notary", folder_named_like_a_file, code=0)
    assert "no notary holds a head of this peer" in run_audit("verify", ada.path, "--notary", empty_file).stdout


def test_data_set_can_be_withdrawn_after_the_original_charter_expiry(tmp_path: Path) -> None:
    """An amendment may have moved the expiry, and the Shared Base keeps the data's influence past any expiry."""
    expired_charter = change_charter(consortium_charter(3, elements=600), run={"expires": CREATED_S + 10**6})
    write_state_folder(tmp_path / "state", rounds=2, charter=expired_charter)

    report = run_for_json("audit", "withdraw", "manuals", "--state", tmp_path / "state")

    assert report["rounds"] == [1, 2]
    assert report["last_clean"]["round"] == 0
