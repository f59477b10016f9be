"""The first line of `tapestry audit verify` claims no more than the ledger shows."""

from pathlib import Path

import pytest

from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.permit import Kind
from tests.unit.peers.cli.audit_command import run_audit
from tests.unit.sovereignty.ledgers import ADA, BO, PeerWithLedger

NONE_LEFT = "None of this machine's text has left"
UNSURE = "cannot rule it out"
SANDBOXED = "policy/a sandbox/confined update/1"


def machine(folder: Path, permits: str) -> PeerWithLedger:
    """A peer with one entry for each permit. A frame has 1,000 bytes."""
    made = PeerWithLedger(folder, ADA)
    with Ledger(made.path, lambda: 1.0) as ledger:
        for permit in permits.split():
            if (word := permit.partition("/")[0]) in tuple(Kind):
                ledger.record(BO.peer_id, Kind(word), bytes(1000), permit)
            else:
                ledger.note(b"", permit)
    return made


def first_line(*words: object) -> str:
    return run_audit("verify", *words)[0].splitlines()[0]


@pytest.mark.parametrize(
    ("permits", "said"),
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
def test_the_first_line_says_whether_text_has_left(tmp_path: Path, permits: str, said: str) -> None:
    line = first_line(machine(tmp_path, permits).folder)
    assert said in line
    assert (NONE_LEFT in line) == (said == NONE_LEFT)


def test_first_line_states_how_much_is_proven(tmp_path: Path) -> None:
    ada = machine(tmp_path / "ada", SANDBOXED)
    bo = PeerWithLedger(tmp_path / "bo", BO)
    bo.notarise(ada.sign())
    assert "could have rewritten it. It cannot prove that other programs sent nothing" in first_line(ada.folder)
    assert "prove all its 3 entries" in first_line(ada.folder, "--notary", bo.folder)
    ada.send(BO.peer_id, 1)
    assert "prove the first 3 of its 4 entries" in first_line(ada.folder, "--notary", bo.folder)
    ada.rewrite(ada.lines[1:])
    out, cause = run_audit("verify", ada.folder, code=1)
    assert not out
    assert cause.startswith("tapestry: This record cannot tell whether text has left")


@pytest.mark.parametrize(
    ("permits", "options", "said"),
    [
        (SANDBOXED, "--tier consortium", NONE_LEFT),
        ("sandbox/none", "--tier public", UNSURE),
        ("corpus/a/shards", "--tier public", "Text may have left"),
        ("corpus/a/shards state/", "--tier private --kind state", "cannot tell whether text has left"),
    ],
)
def test_an_export_does_not_vouch_for_what_it_hides(tmp_path: Path, permits: str, options: str, said: str) -> None:
    machine(tmp_path, permits).sign()
    run_audit("export", tmp_path, "--out", tmp_path / "export", *options.split())
    assert said in first_line(tmp_path / "export")


def test_a_repeated_entry_does_not_make_an_export_whole(tmp_path: Path) -> None:
    machine(tmp_path, "corpus/a/shards state/").sign()
    run_audit("export", tmp_path, "--out", out := tmp_path / "export", "--kind", "state")
    head, entry = out.read_bytes().splitlines(keepends=True)
    out.write_bytes(head + entry + entry)
    assert "has only 1 of 2 entries" in first_line(out)
