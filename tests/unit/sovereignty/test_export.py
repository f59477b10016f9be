"""Exports of a ledger: what each reveals, and that it can be verified without the ledger.

An export is a header with the peer's last signed Merkle root (its *head*), followed by the entries under that head, or
by those of some kinds. Its *tier* decides how much of each entry is revealed: public, consortium or private.
"""

import json
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from swarm.errors import StateError
from swarm.sovereignty.auditing.audit import audit
from swarm.sovereignty.auditing.export import check_export, is_export, write_export
from swarm.sovereignty.entry import Tier
from swarm.sovereignty.gaps import Gap
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.permit import Kind
from tests.long import example_count
from tests.unit.sovereignty.ledgers import ADA, BO, CY, PeerWithLedger, forge_ledger

SIGNED_ENTRIES = 10
ALL_KINDS: frozenset[Kind] = frozenset()
ONLY_UPDATES = frozenset({Kind.UPDATE})


@pytest.fixture
def ada(tmp_path: Path) -> PeerWithLedger:
    """A peer that has signed ten entries, three of them updates, and has sent more frames since."""
    ada = PeerWithLedger(tmp_path / "ada", ADA)
    ada.send(BO.peer_id, frames=SIGNED_ENTRIES)
    ada.sign()
    ada.send(CY.peer_id, frames=3)
    return ada


@pytest.fixture
def export(tmp_path: Path) -> Path:
    return tmp_path / "out.jsonl"


def read_rows(path: Path) -> list[dict]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def write_rows(path: Path, rows: list[dict]) -> None:
    path.write_text("\n".join(map(json.dumps, rows)) + "\n")


@pytest.mark.parametrize("tier", Tier)
@pytest.mark.parametrize(("kinds", "entries"), [(ALL_KINDS, SIGNED_ENTRIES), (ONLY_UPDATES, 3)], ids=["all", "updates"])
def test_an_export_verifies_against_the_head(
    ada: PeerWithLedger, export: Path, tier: Tier, kinds: frozenset[Kind], entries: int
) -> None:
    ledger_before = ada.path.read_bytes()

    head, count = write_export(ada.path, export, tier, kinds)
    report = check_export(export, ADA.peer_id)

    assert ada.path.read_bytes() == ledger_before
    assert is_export(export)
    assert not is_export(ada.path)
    assert report.faults == ()
    assert report.entries == count == entries
    assert report.size == SIGNED_ENTRIES
    assert report.root == head.root
    assert audit(ada.path, (), None).root != head.root, "the ledger has grown since"


@pytest.mark.parametrize("kinds", [ALL_KINDS, ONLY_UPDATES], ids=["all", "updates"])
def test_a_public_export_shows_a_gap_but_no_other_decision(
    ada: PeerWithLedger, export: Path, kinds: frozenset[Kind]
) -> None:
    gap = Gap(kept_entries=5, signed_entries=9, first_round=3, last_round=6, since_s=0, until_s=60)
    with Ledger(ada.path, lambda: 0.0) as ledger:
        ledger.note(b"", gap.line)
        ledger.note(b"", "sandbox/none")
    ada.sign()

    write_export(ada.path, export, Tier.PUBLIC, kinds)
    report = check_export(export, ADA.peer_id)

    assert report.faults == ()
    assert gap.description in report.summary
    assert "sandbox/none" not in export.read_text()


@pytest.mark.parametrize("tier", Tier)
@pytest.mark.parametrize("kinds", [ALL_KINDS, ONLY_UPDATES], ids=["all", "updates"])
def test_an_export_reveals_only_its_tier(ada: PeerWithLedger, export: Path, tier: Tier, kinds: frozenset[Kind]) -> None:
    write_export(ada.path, export, tier, kinds)

    text = export.read_text()
    assert (BO.peer_id in text) == (tier is not Tier.PUBLIC)
    for entry in read_rows(ada.path)[:SIGNED_ENTRIES]:
        if entry["kind"] == Kind.UPDATE:
            assert (entry["permit"] in text) == (tier is not Tier.PUBLIC)
            assert (entry["digest"] in text) == (tier is Tier.PRIVATE)
        if tier is Tier.PUBLIC:
            assert entry["salts"][:40] not in text


def change_value(name: str, value: str | float) -> str | float:
    """Return a value that is well-formed for a field, and nearly always differs."""
    if name == "kind":
        return "result"
    return value[::-1] if isinstance(value, str) else value + 1


@settings(max_examples=example_count(60), suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(data=st.data())
def test_no_number_or_name_in_an_export_can_be_changed(ada: PeerWithLedger, export: Path, data: st.DataObject) -> None:
    if not export.exists():  # all examples share the fixtures
        write_export(ada.path, export, Tier.PRIVATE, ALL_KINDS)
    rows = read_rows(export)
    entry = rows[data.draw(st.integers(1, SIGNED_ENTRIES))]
    part = data.draw(st.sampled_from(["n", "event", "consortium", "private"]))

    if part == "n":
        entry["n"] += 1
    else:
        name = data.draw(st.sampled_from(sorted(entry[part])))
        entry[part][name] = change_value(name, entry[part][name])
    tampered = export.with_name("tampered.jsonl")
    write_rows(tampered, rows)

    if rows != read_rows(export):
        assert check_export(tampered, None).verdict == "refuted"


def test_entries_cannot_be_left_out_of_a_whole_export(ada: PeerWithLedger, export: Path) -> None:
    write_export(ada.path, export, Tier.PUBLIC, ALL_KINDS)

    lines = export.read_text().splitlines(keepends=True)
    del lines[3]
    export.write_text("".join(lines))

    assert "not the ones the head was signed over" in check_export(export, None).faults[0]


def test_partial_export_is_verified_by_its_inclusion_proofs(ada: PeerWithLedger, export: Path) -> None:
    write_export(ada.path, export, Tier.PUBLIC, ONLY_UPDATES)

    rows = read_rows(export)
    rows[1]["proof"] = rows[2]["proof"]
    write_rows(export, rows)

    assert check_export(export, None).faults == ("entry 1 is not under the head",)


def test_export_of_another_peer_has_a_wrong_signer(ada: PeerWithLedger, export: Path) -> None:
    write_export(ada.path, export, Tier.PUBLIC, ALL_KINDS)

    assert "wrong signer" in check_export(export, BO.peer_id).faults[0]


def test_rewritten_ledger_is_not_exported(ada: PeerWithLedger, export: Path) -> None:
    forge_ledger(ada, entries=SIGNED_ENTRIES, changed=2)

    with pytest.raises(StateError, match="not the one its newest head was signed over"):
        write_export(ada.path, export, Tier.PUBLIC, ALL_KINDS)


def test_ledger_without_a_head_is_not_exported(ada: PeerWithLedger, export: Path) -> None:
    (ada.folder / "heads.jsonl").unlink()

    with pytest.raises(StateError, match="no signed head is stored beside"):
        write_export(ada.path, export, Tier.PUBLIC, ALL_KINDS)


@pytest.mark.parametrize("header", [b'{"export":', b'{"export":1}\n', b'{"export":1,"tier":"public","head":3}\n'])
def test_malformed_header_is_refused(export: Path, header: bytes) -> None:
    export.write_bytes(header)

    with pytest.raises(StateError, match="is not an export"):
        check_export(export, None)
