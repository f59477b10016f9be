"""What an audit finds in a peer's ledger, which lists every frame that the peer has sent, and what it cannot find.

A peer signs *heads*, Merkle roots over its entries so far, and other peers keep copies of them as *notaries*. A ledger
is "refuted" if it contradicts itself or a head, and "witnessed" if a notary's head confirms it.
"""

import hashlib
import json
from collections.abc import Sequence
from pathlib import Path

import msgspec
import pytest
import rfc8785
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from swarm.errors import StateError
from swarm.identity.peer_id import PeerId
from swarm.sovereignty import statements
from swarm.sovereignty.auditing.audit import audit
from swarm.sovereignty.entry import Event, ForConsortium, commitment, decode_line, event_of, truncate_to_ms
from swarm.sovereignty.heads import OwnHeads
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.permit import Kind
from swarm.sovereignty.signed import Signed, TreeHead
from tests.long import example_count
from tests.unit.sovereignty.ledgers import ADA, BO, CY, RUN_ID, PeerWithLedger, forge_ledger

ENTRIES = 12
SIGNED_ENTRIES = 7
UNWITNESSED = "self-consistent, unwitnessed"


@pytest.fixture
def ada(tmp_path: Path) -> PeerWithLedger:
    """The audited peer. Its only head covers the first `SIGNED_ENTRIES` of its `ENTRIES`."""
    ada = PeerWithLedger(tmp_path / "ada", ADA)
    ada.send(BO.peer_id, frames=SIGNED_ENTRIES)
    ada.sign(round_number=1)
    ada.send("directory", frames=ENTRIES - SIGNED_ENTRIES)
    return ada


@pytest.fixture
def bo(tmp_path: Path) -> PeerWithLedger:
    return PeerWithLedger(tmp_path / "bo", BO)


@pytest.fixture
def cy(tmp_path: Path) -> PeerWithLedger:
    return PeerWithLedger(tmp_path / "cy", CY)


def run_audit(ledger: Path, *, notaries: Sequence[Path] = (), owner: PeerId | None = None):
    return audit(ledger, notaries, owner)


def read_only_head(peer: PeerWithLedger) -> Signed:
    (head,) = statements.read(peer.folder / "heads.jsonl")
    return head


def delete_heads(peer: PeerWithLedger) -> None:
    (peer.folder / "heads.jsonl").unlink()


def test_the_event_in_a_leaf_is_canonical_json_and_hides_the_details(ada: PeerWithLedger) -> None:
    """An entry's *event* is its public part, which the Merkle tree covers. It has only hashes of the rest."""
    for line in ada.lines:
        event = event_of(decode_line(line))
        assert msgspec.json.encode(event) == rfc8785.dumps(msgspec.to_builtins(event))

        entry = json.loads(line)
        event_text = json.dumps(msgspec.to_builtins(event))
        assert entry["digest"] not in event_text
        assert entry["peer"] not in event_text
        assert entry["permit"] not in event_text


@given(at=st.integers(0, 2**41), size=st.integers(0, 2**53 - 1), peer=st.text(max_size=20), permit=st.text(max_size=20))
def test_encoding_is_canonical_for_any_values(at: int, size: int, peer: str, permit: str) -> None:
    event = Event(truncate_to_ms(at / 1000), size, "a" * 64, Kind.UPDATE, "b" * 64)
    fields = {"peer": peer, "permit": permit}
    salt = bytes(range(32))

    assert msgspec.json.encode(event) == rfc8785.dumps(msgspec.to_builtins(event))
    assert commitment(salt, ForConsortium(**fields)) == hashlib.sha256(salt + rfc8785.dumps(fields)).hexdigest()


def test_a_whole_ledger_is_self_consistent_and_unwitnessed(ada: PeerWithLedger) -> None:
    report = run_audit(ada.path)

    assert report.verdict == UNWITNESSED
    assert UNWITNESSED in report.text
    assert report.faults == ()
    assert report.peer == ADA.peer_id
    assert report.own_heads == 1
    assert report.entries == report.unwitnessed_entries == ENTRIES
    assert report.notes == (f"entries from {SIGNED_ENTRIES} onwards are not signed yet",)
    assert sum(report.bytes.values()) == sum(json.loads(line)["bytes"] for line in ada.lines)


EDITS = {
    "bytes": lambda line: line.replace(b'"bytes":', b'"bytes":1'),
    "kind": lambda line: line.replace(b'"kind":"', b'"kind":"x'),
    "peer": lambda line: line.replace(b'"peer":"', b'"peer":"x'),
    "time": lambda line: line.replace(b'"at":1', b'"at":2'),
    "more": lambda line: line.replace(b'"n":', b'"extra":1,"n":'),
    "space": lambda line: line.replace(b'"n":', b'"n": '),
    "check": lambda line: line.replace(b'"check":', b'"check":1'),
}


@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize("index", [0, 3, 6, 8, ENTRIES - 1])
def test_an_edit_is_found_at_its_line(ada: PeerWithLedger, edit: str, index: int) -> None:
    lines = ada.lines
    lines[index] = EDITS[edit](lines[index])
    ada.rewrite(lines)

    report = run_audit(ada.path)

    assert report.verdict == "refuted"
    assert f"line {index + 1}" in "; ".join(report.faults)


@pytest.mark.parametrize("has_heads", [True, False])
@pytest.mark.parametrize(
    ("rearrange", "fault"),
    [
        (lambda lines: lines[:4] + lines[5:], "line 5: entries 4 to 4 are missing"),
        (lambda lines: lines[2:], "line 1: entries 0 to 1 are missing"),
        (lambda lines: lines[:4] + lines[9:], "line 5: entries 4 to 8 are missing"),
        (lambda lines: lines[:4] + lines[3:], "line 5: entry 3 stands where entry 4 should"),
        (lambda lines: [*lines[:4], lines[5], lines[4], *lines[6:]], "line 5: entries 4 to 4 are missing"),
        (lambda lines: [*lines[:4], b'{"a":1}\n', *lines[4:]], "line 5: not as a ledger writes its lines"),
    ],
    ids=["one deleted", "start deleted", "several deleted", "repeated", "swapped", "inserted"],
)
def test_deleted_inserted_or_reordered_entries_are_found(
    ada: PeerWithLedger, has_heads: bool, rearrange, fault
) -> None:
    if not has_heads:
        delete_heads(ada)
    ada.rewrite(rearrange(ada.lines))

    report = run_audit(ada.path)

    assert report.verdict == "refuted"
    assert fault in "; ".join(report.faults)


@settings(max_examples=example_count(60), suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(data=st.data())
def test_no_byte_can_be_changed_unnoticed(tmp_path: Path, data: st.DataObject) -> None:
    original_path = tmp_path / "original"
    if not original_path.exists():  # all examples share `tmp_path`
        ada = PeerWithLedger(tmp_path / "ada", ADA)
        ada.send(BO.peer_id, frames=4)
        ada.sign()
        original_path.write_bytes(ada.path.read_bytes())
    content = bytearray(original_path.read_bytes())
    position = data.draw(st.integers(0, len(content) - 1))

    content[position] = data.draw(st.integers(0, 255).filter(lambda byte: byte != content[position]))
    ledger = tmp_path / "ada/ledger.jsonl"
    ledger.write_bytes(content)

    is_last_newline = position == len(content) - 1  # a crash may leave anything there
    assert is_last_newline or run_audit(ledger).verdict == "refuted"


def test_truncation_below_its_own_head_is_found_without_notaries(ada: PeerWithLedger) -> None:
    ada.rewrite(ada.lines[: SIGNED_ENTRIES - 1])

    assert "truncated" in "; ".join(run_audit(ada.path).faults)


def test_truncation_after_the_last_signed_head_is_not_detectable(ada: PeerWithLedger) -> None:
    ada.rewrite(ada.lines[: SIGNED_ENTRIES + 2])

    report = run_audit(ada.path)

    assert report.verdict == UNWITNESSED
    assert not report.faults


def test_a_line_torn_by_a_crash_is_counted_and_is_no_fault(ada: PeerWithLedger) -> None:
    lines = ada.lines
    lines.insert(8, lines[8][:40] + b"\n")
    ada.rewrite(lines)

    report = run_audit(ada.path)

    assert report.torn_lines == 1
    assert report.faults == ()
    assert report.entries == ENTRIES


def test_consistent_rewrite_is_found_by_its_own_head(ada: PeerWithLedger) -> None:
    forge_ledger(ada, entries=ENTRIES, changed=2)

    faults = "; ".join(run_audit(ada.path).faults)

    assert "its own head" in faults
    assert "rewritten" in faults


def test_rewrite_that_is_signed_anew_is_found_only_by_a_notary(ada: PeerWithLedger, bo: PeerWithLedger) -> None:
    bo.notarise(read_only_head(ada))
    forge_ledger(ada, entries=ENTRIES, changed=2)
    delete_heads(ada)
    ada.sign(round_number=2)

    without_notary = run_audit(ada.path)
    with_notary = run_audit(ada.path, notaries=[bo.folder])

    assert without_notary.verdict == UNWITNESSED
    assert not without_notary.faults
    assert with_notary.verdict == "refuted"
    assert "a notarised head" in "; ".join(with_notary.faults)
    assert f"the first {SIGNED_ENTRIES} entries: rewritten" in "; ".join(with_notary.faults)


def test_audit_reports_the_tail_that_no_notary_has_seen(
    ada: PeerWithLedger, bo: PeerWithLedger, cy: PeerWithLedger
) -> None:
    bo.notarise(read_only_head(ada))
    ada.send(CY.peer_id, frames=3)
    cy.notarise(ada.sign(round_number=2))
    ada.send(CY.peer_id, frames=2)

    with_bo = run_audit(ada.path, notaries=[bo.folder])
    with_both = run_audit(ada.path, notaries=[bo.folder, cy.folder / "witness"])  # the subfolder works too

    assert with_bo.verdict == "witnessed"
    assert with_bo.witnessed_entries == SIGNED_ENTRIES
    assert with_bo.unwitnessed_entries == len(ada.lines) - SIGNED_ENTRIES
    assert len(with_both.witnesses) == 2
    assert with_both.witnessed_entries == ENTRIES + 3
    assert with_both.unwitnessed_entries == 2
    assert "unwitnessed tail: 2 entries" in with_both.text


def test_ledger_shorter_than_a_notarised_head_is_reported_as_truncated(ada: PeerWithLedger, bo: PeerWithLedger) -> None:
    bo.notarise(ada.sign(round_number=2))
    delete_heads(ada)
    ada.rewrite(ada.lines[:8])

    report = run_audit(ada.path, notaries=[bo.folder], owner=ADA.peer_id)

    assert report.verdict == "refuted"
    assert f"over {ENTRIES} entries, the ledger has 8: truncated" in report.faults[0]


def test_two_heads_of_one_length_are_a_fork_whatever_the_ledger_says(
    ada: PeerWithLedger, bo: PeerWithLedger, cy: PeerWithLedger, tmp_path: Path
) -> None:
    second_ada = PeerWithLedger(tmp_path / "twin", ADA)
    second_ada.send(CY.peer_id, frames=ENTRIES)
    assert len(second_ada.lines) == len(ada.lines)
    bo.notarise(ada.sign(round_number=2))
    cy.notarise(second_ada.sign(round_number=2))

    report = run_audit(ada.path, notaries=[bo.folder, cy.folder])

    assert any(fault.startswith("forked:") for fault in report.faults)


def test_a_head_by_somebody_else_is_a_wrong_signer(ada: PeerWithLedger) -> None:
    own_head = read_only_head(ada)
    foreign_head = TreeHead.read(own_head).sign(CY)
    statements.replace(ada.folder / "heads.jsonl", [foreign_head, own_head])

    assert "wrong signer" in "; ".join(run_audit(ada.path).faults)
    assert "wrong signer" in "; ".join(run_audit(ada.path, owner=BO.peer_id).faults)


def test_heads_without_their_authors_signature_count_for_nothing(ada: PeerWithLedger, tmp_path: Path) -> None:
    wrong_root = bytes(32)
    signed_by_cy = TreeHead(RUN_ID, SIGNED_ENTRIES, wrong_root, 1, 0.0).sign(CY)
    notary_file = tmp_path / "forged.jsonl"
    statements.append(notary_file, [Signed(ADA.peer_id, signed_by_cy.payload, signed_by_cy.signature)])

    report = run_audit(ada.path, notaries=[notary_file])

    assert report.verdict == UNWITNESSED
    assert not report.faults
    assert any("do not carry their author's signature" in note for note in report.notes)

    # A genuine head in the same file still counts.
    statements.append(notary_file, [read_only_head(ada)])
    assert run_audit(ada.path, notaries=[notary_file]).verdict == "witnessed"


def test_user_must_name_the_owner_of_a_ledger_without_heads(
    ada: PeerWithLedger, bo: PeerWithLedger, tmp_path: Path
) -> None:
    bo.notarise(read_only_head(ada))
    copy = tmp_path / "copy.jsonl"
    copy.write_bytes(ada.path.read_bytes())

    assert run_audit(copy).peer is None
    with pytest.raises(StateError, match="give --peer"):
        run_audit(copy, notaries=[bo.folder])
    assert run_audit(copy, notaries=[bo.folder], owner=ADA.peer_id).verdict == "witnessed"


def test_name_of_its_folder_identifies_a_ledgers_owner(ada: PeerWithLedger, bo: PeerWithLedger, tmp_path: Path) -> None:
    bo.notarise(read_only_head(ada))
    copy = tmp_path / ADA.peer_id / "ledger.jsonl"
    copy.parent.mkdir()
    copy.write_bytes(ada.path.read_bytes())

    assert run_audit(copy, notaries=[bo.folder]).witnessed_entries == SIGNED_ENTRIES


def test_a_ledger_that_is_not_the_signed_one_is_never_signed_again(ada: PeerWithLedger) -> None:
    forge_ledger(ada, entries=ENTRIES, changed=2)

    with Ledger(ada.path, lambda: 0.0) as ledger, pytest.raises(StateError, match="is not the one whose first 7"):
        OwnHeads(ada.folder, ADA, RUN_ID, ledger)


@given(noise=st.binary(max_size=120))
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
def test_any_file_can_be_audited(tmp_path: Path, noise: bytes) -> None:
    ledger = tmp_path / "ledger.jsonl"
    heads = tmp_path / "heads.jsonl"
    ledger.write_bytes(noise)
    heads.write_bytes(noise)

    assert run_audit(ledger, notaries=[heads], owner=ADA.peer_id).entries == 0
