"""The first line of `tapestry audit verify` says whether text has left, and claims no more than the ledger shows.

Every entry of a ledger names a *permit*, a path whose first part says what was sent, such as `update/1` or
`corpus/a/shards` (open text). Entries such as `policy/a` and `sandbox/none` are notes on how a trainer was started.
"""

from pathlib import Path

import pytest

from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.permit import Kind
from tests.unit.peers.cli.audit_command import run_audit
from tests.unit.sovereignty.ledgers import ADA, BO, PeerWithLedger

NONE_LEFT = "None of this machine's text has left"
UNSURE = "cannot rule it out"
SANDBOXED = "policy/a sandbox/confined update/1"
"""A trainer has started in a sandbox, and sent an update."""


def write_ledger(folder: Path, permits: str) -> PeerWithLedger:
    """Return a peer whose ledger has an entry for each of these space-separated permits. A frame has 1,000 bytes."""
    peer = PeerWithLedger(folder, ADA)
    with Ledger(peer.path, lambda: 1.0) as ledger:
        for permit in permits.split():
            kind = permit.partition("/")[0]
            if kind in tuple(Kind):
                ledger.record(BO.peer_id, Kind(kind), bytes(1000), permit)
            else:
                ledger.note(b"", permit)
    return peer


def first_line_of_verify(*arguments: object) -> str:
    output, _ = run_audit("verify", *arguments)
    return output.splitlines()[0]


@pytest.mark.parametrize(
    ("permits", "expected"),
    [
        (f"{SANDBOXED} model-files/a", NONE_LEFT),
        ("state/ result/", NONE_LEFT),
        ("", "is empty, so it cannot tell"),
        ("model-files/a corpus/a/shards", "Text has left this machine: this ledger shows 1,000 bytes of open text"),
        ("corpus/a", "Text may have left this machine: this ledger shows 1,000 bytes that are either model files or"),
        ("corpus/a corpus/a corpus/a/shards", "2,000 bytes that are either model files or such text"),
        (f"sandbox/none {SANDBOXED}", f"{UNSURE}. A trainer ran without a sandbox"),
        ("sandbox/none corpus/a/shards", "no other text. A trainer ran without a sandbox"),
        ("policy/a", f"{UNSURE}. It does not show whether every trainer had a sandbox"),
        (f"policy/a denied/update/1/private_data/a/- {SANDBOXED}", UNSURE),
    ],
)
def test_the_first_line_says_whether_text_has_left(tmp_path: Path, permits: str, expected: str) -> None:
    write_ledger(tmp_path, permits)

    line = first_line_of_verify(tmp_path)

    assert expected in line
    assert (NONE_LEFT in line) == (expected == NONE_LEFT)


def test_first_line_states_how_much_a_notary_proves(tmp_path: Path) -> None:
    ada = write_ledger(tmp_path / "ada", SANDBOXED)
    bo = PeerWithLedger(tmp_path / "bo", BO)
    bo.notarise(ada.sign())  # Bo keeps Ada's signed hash of her three entries

    without_notary = first_line_of_verify(ada.folder)
    assert "could have rewritten it. It cannot prove that other programs sent nothing" in without_notary
    assert "prove all its 3 entries" in first_line_of_verify(ada.folder, "--notary", bo.folder)

    ada.send(BO.peer_id, frames=1)
    assert "prove the first 3 of its 4 entries" in first_line_of_verify(ada.folder, "--notary", bo.folder)


def test_ledger_that_lacks_a_line_vouches_for_nothing(tmp_path: Path) -> None:
    ada = write_ledger(tmp_path, SANDBOXED)
    ada.sign()
    ada.send(BO.peer_id, frames=1)
    ada.rewrite(ada.lines[1:])

    output, error = run_audit("verify", ada.folder, code=1)

    assert not output
    assert error.startswith("tapestry: This record cannot tell whether text has left")


@pytest.mark.parametrize(
    ("permits", "options", "expected"),
    [
        (SANDBOXED, "--tier consortium", NONE_LEFT),
        ("sandbox/none", "--tier public", UNSURE),
        ("corpus/a/shards", "--tier public", "Text may have left"),
        ("corpus/a/shards state/", "--tier private --kind state", "cannot tell whether text has left"),
    ],
)
def test_an_export_does_not_vouch_for_what_it_hides(tmp_path: Path, permits: str, options: str, expected: str) -> None:
    write_ledger(tmp_path, permits).sign()

    run_audit("export", tmp_path, "--out", tmp_path / "export", *options.split())

    assert expected in first_line_of_verify(tmp_path / "export")


def test_a_repeated_entry_does_not_make_an_export_whole(tmp_path: Path) -> None:
    write_ledger(tmp_path, "corpus/a/shards state/").sign()
    export = tmp_path / "export"
    run_audit("export", tmp_path, "--out", export, "--kind", "state")

    header, entry = export.read_bytes().splitlines(keepends=True)
    export.write_bytes(header + entry + entry)

    assert "has only 1 of 2 entries" in first_line_of_verify(export)
