"""Evidence from an earlier release still verifies: its ledger, the lineage of its models and its exit bundle."""

import json
from pathlib import Path
from typing import Any

import msgspec
import pytest
from typer.testing import CliRunner

from peers.cli.app import app
from peers.data.digests import require_digest
from peers.provenance.mark import BASE_FOLDER, BUILD_MANIFEST_NAME
from peers.tools.build.manifest import read_manifest
from tests.compat.released.stored import StoredRelease

STAYS = {
    *("addresses", "download", "events.jsonl", "fingerprints.json", "ledger.tree", "lock", "residual"),
    *("given.json", "rests", "trainer", "trainer.root", "names"),
}
"""Files of a state folder that a bundle omits, because they are useful only on that machine or can be rebuilt."""


def said(*words: object) -> dict[str, Any]:
    """Run a command that must succeed, and return its JSON output."""
    result = CliRunner().invoke(app, [*map(str, words), "--json"])
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def _with_current_wording(report: dict[str, Any]) -> dict[str, Any]:
    """Return an earlier release's audit report, with the two sentences for people that have since been reworded."""
    text = json.dumps(report)
    text = text.replace("and witnesses prove", "and notaries prove")
    text = text.replace(" on are under no head of its own yet", " onwards are not signed yet")
    return json.loads(text)


def test_audit_gives_the_same_result_as_the_release(stored: StoredRelease, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(stored.folder)  # the output has paths in it
    found = said("audit", "verify", "state1/ledger.jsonl", "--witness", "state2")
    expected = _with_current_wording(stored.expected("audit"))
    assert expected["verdict"] == "witnessed"
    assert {key: found.get(key) for key in expected} == expected


@pytest.mark.parametrize(("model", "kind"), [("state1", "shared-base"), ("build", "build")])
def test_lineage_of_a_released_model_verifies(stored: StoredRelease, model: str, kind: str) -> None:
    """The lineage is checked down to the charter, with every mean replayed."""
    found = said("lineage", "verify", stored.folder / model, "--state", stored.folder / "state1")
    committed = stored.committed("state1")
    rounds = max(committed)
    coverage = {"records": rounds, "rounds": rounds, "means": rounds, "weights": True}
    assert found["coverage"].items() >= coverage.items()
    assert found["coverage"]["files"] > 0
    assert (found["kind"], found["run_id"]) == (kind, stored.run.id)
    assert (found["round"], found["state_digest"]) == (rounds, committed[rounds])
    assert found["signer"] == stored.peers["state1"].peer_id


def test_build_manifest_reads_as_the_release_wrote_it(stored: StoredRelease) -> None:
    build = stored.folder / "build"
    then = json.loads((build / BUILD_MANIFEST_NAME).read_text())
    record = read_manifest(build)
    assert contains(json.loads(msgspec.json.encode(record)), then)
    assert record.result is not None
    for folder, digest in ((BASE_FOLDER, record.base.weights), ("model", record.result.digest)):
        require_digest(build / folder, digest)


def contains(now: Any, then: Any) -> bool:
    """Whether a document has all that an earlier one had; it may have more fields."""
    match then:
        case dict():
            return isinstance(now, dict) and all(key in now and contains(now[key], then[key]) for key in then)
        case list():
            return isinstance(now, list) and len(now) == len(then) and all(map(contains, now, then))
        case _:
            return now == then


def test_exit_bundle_verifies_by_run_id_and_restores_the_state_folder(stored: StoredRelease, tmp_path: Path) -> None:
    back = tmp_path / "back"
    committed = stored.committed("state1")
    found = said("exit", "restore", stored.folder / "bundle.tapestry", "--run-id", stored.run.id, "--out", back)
    rounds = max(committed)
    assert (found["peer"], found["round"]) == (stored.peers["state1"].peer_id, rounds)
    assert found["records"] == found["means"] == rounds
    assert found["state_digest"] == committed[rounds]
    assert found["ledger_entries"] == stored.expected("audit")["entries"]
    assert found["countersigned_frames"] > 0
    assert found["models"] == ["state/shared-base", "builds/build/model"]
    assert found["policies_missing"] == 0

    left = {path: data for path, data in contents(stored.folder / "state1").items() if path.parts[0] not in STAYS}
    assert contents(back / "state") == left


def contents(folder: Path) -> dict[Path, bytes]:
    """Every file below a folder."""
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file()}
