"""`tapestry audit` as a person types it: its output and exit codes."""

import json
import re
from pathlib import Path

import pytest

from swarm.sovereignty import statements
from tests.governing import change_charter
from tests.simulation import CREATED_S, make_charter
from tests.unit.peers.cli.audit_command import run_audit
from tests.unit.peers.tools.lineage.state_folders import write_state_folder
from tests.unit.sovereignty.ledgers import ADA, BO, PeerWithLedger


@pytest.fixture
def pair(tmp_path: Path) -> tuple[PeerWithLedger, PeerWithLedger]:
    ada = PeerWithLedger(tmp_path / "ada", ADA)
    bo = PeerWithLedger(tmp_path / "bo", BO)
    sent = ada.send(BO.peer_id, 5)
    bo.countersign(ADA.peer_id, sent[:4])
    bo.send("directory", 1)
    bo.notarise(ada.sign())
    bo.sign()
    ada.send("directory", 2)
    return ada, bo


def test_verify_works_with_and_without_notaries(pair: tuple[PeerWithLedger, PeerWithLedger]) -> None:
    ada, bo = pair
    for path in (ada.path, ada.folder):
        assert "self-consistent, unwitnessed: 7 entries" in run_audit("verify", path)[0]
    text = run_audit("verify", ada.path, "--notary", bo.folder)[0]
    assert text.splitlines()[2].startswith("witnessed: 7 entries")
    assert "unwitnessed tail: 2 entries" in text
    sent = {name: int(count) for count, name in re.findall(r"^ +(\d+)  (\S+)$", text, re.MULTILINE)}
    assert sent["directory"] + sent[BO.peer_id] == sent["control"] + sent["update"] + sent["result"] > 0
    file = bo.folder / "witness" / f"{ADA.peer_id}.jsonl"
    document = json.loads(run_audit("verify", ada.path, "--notary", file, "--json")[0])
    assert (document["peer"], document["witnessed_entries"], document["unwitnessed_entries"]) == (ADA.peer_id, 5, 2)
    assert document["faults"] == []
    assert document["witnesses"] == [str(file)]


def test_verify_says_what_is_wrong_in_one_line_and_exits_1(pair: tuple[PeerWithLedger, PeerWithLedger]) -> None:
    ada, _ = pair
    lines = ada.lines
    ada.rewrite([*lines[:2], *lines[3:]])
    out, cause = run_audit("verify", ada.path, code=1)
    assert not out
    assert "line 3: entries 2 to 2 are missing" in cause
    document = json.loads(run_audit("verify", ada.path, "--json", code=1)[0])
    assert document["verdict"] == "refuted"
    assert document["faults"]


def test_reconcile_names_the_difference_and_refuses_a_contradiction(
    pair: tuple[PeerWithLedger, PeerWithLedger],
) -> None:
    ada, bo = pair
    text = run_audit("reconcile", ada.folder, bo.folder)[0]
    assert "4 frames" in text
    assert "sent and not countersigned: 1 frames" in text
    document = json.loads(run_audit("reconcile", ada.path, bo.path, "--json")[0])
    assert document["agrees"] is False
    assert document["directions"][0]["sent_only_entries"] == [4]
    bo.countersign(ADA.peer_id, [b"off the record"])
    out, cause = run_audit("reconcile", ada.folder, bo.folder, code=1)
    assert not out
    assert "does not have" in cause


@pytest.mark.parametrize("tier", ["public", "consortium", "private"])
def test_ledger_export_verifies_without_any_other_file(
    pair: tuple[PeerWithLedger, PeerWithLedger], tmp_path: Path, tier: str
) -> None:
    ada, _ = pair
    out = tmp_path / "elsewhere" / "export.jsonl"
    out.parent.mkdir()
    document = json.loads(run_audit("export", ada.folder, "--tier", tier, "--out", out, "--json")[0])
    assert (document["exported"], document["size"], document["tier"]) == (5, 5, tier)
    assert "verified against the signed head: 5 of 5 entries" in run_audit("verify", out)[0]
    out.write_bytes(out.read_bytes().replace(b'"bytes":2', b'"bytes":3'))
    assert "not the ones the head was signed over" in run_audit("verify", out, code=1)[1]


def test_usage_errors_exit_2(pair: tuple[PeerWithLedger, PeerWithLedger], tmp_path: Path) -> None:
    ada, bo = pair
    export = tmp_path / "export.jsonl"
    run_audit("export", ada.path, "--out", export)
    for words in (
        ("verify", tmp_path / "none"),
        ("verify", bo.folder / "witness"),
        ("verify", ada.path, "--notary", tmp_path / "none"),
        ("verify", ada.path, "--peer", "x"),
        ("verify", export, "--notary", bo.folder),
        ("reconcile", ada.path, tmp_path / "none"),
        ("export", ada.path, "--out", ada.path),
        ("export", ada.path, "--out", tmp_path / "new", "--tier", "secret"),
        ("export", ada.path, "--out", tmp_path / "new", "--kind", "gossip"),
        ("export", ada.path),
    ):
        run_audit(*words, code=2)
    (ada.folder / "heads.jsonl").unlink()
    run_audit("export", ada.path, "--out", tmp_path / "new", code=1)
    assert not (tmp_path / "new").exists()


def test_help_names_every_command() -> None:
    text = run_audit("--help")[0]
    assert all(word in text for word in ("verify", "reconcile", "export"))


def test_unusable_notary_file_is_reported(pair: tuple[PeerWithLedger, PeerWithLedger], tmp_path: Path) -> None:
    ada, _ = pair
    (tmp_path / "folder.jsonl").mkdir()
    run_audit("verify", ada.path, "--notary", tmp_path / "folder.jsonl")
    empty = tmp_path / "empty.jsonl"
    statements.replace(empty, [])
    assert "no notary holds a head of this peer" in run_audit("verify", ada.path, "--notary", empty)[0]


def test_data_set_can_be_withdrawn_after_the_original_charter_expiry(tmp_path: Path) -> None:
    """An amendment may have moved the expiry, and the Shared Base keeps the data's influence past any expiry."""
    charter = change_charter(make_charter(3, elements=600), run={"expires": CREATED_S + 10**6})
    write_state_folder(tmp_path / "state", rounds=2, charter=charter)
    found = json.loads(run_audit("withdraw", "manuals", "--state", tmp_path / "state", "--json")[0])
    assert found["rounds"] == [1, 2]
    assert found["last_clean"]["round"] == 0
