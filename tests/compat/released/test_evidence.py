"""Tests that evidence from each earlier release still verifies: its ledger, its models' lineage and its exit bundle.

The `stored` fixture has the files of a small run that the release wrote, including the state folders state1 and state2.
A lineage is the signed account of how a model was trained. A build is a member's private tuning of the Shared Base, and
an exit bundle is the file in which a peer takes everything home.
"""

import json
from pathlib import Path
from typing import Any

import msgspec
import pytest

from peers.data.digests import require_digest
from peers.provenance.mark import BASE_FOLDER, BUILD_MANIFEST_NAME
from peers.tools.build.manifest import read_manifest
from tests.compat.released.stored import StoredRelease
from tests.long import LONG
from tests.processes.commands import run_json

NOT_IN_A_BUNDLE = {
    "addresses",
    "best-round.json",
    "contents",
    "data-files.json",
    "download",
    "events.jsonl",
    "fingerprints.json",
    "given.json",
    "kept-bases.json",
    "ledger.tree",
    "lock",
    "names",
    "residual",
    "rests",
    "scoreboard",
    "scores.json",
    "servers",
    "trainer",
    "trainer.root",
    "withdrawn.lock",
}
"""Files of a state folder that a bundle omits, because a peer can resume and prove its work without them."""


def with_current_wording(report: dict[str, Any]) -> dict[str, Any]:
    """Return an earlier release's audit report, with the two sentences for people that have since been reworded."""
    text = json.dumps(report)
    text = text.replace("and witnesses prove", "and notaries prove")
    text = text.replace(" on are under no head of its own yet", " onwards are not signed yet")
    return json.loads(text)


def includes(document: Any, earlier: Any) -> bool:
    """Return whether a JSON document has everything that an earlier one had. Its objects may have more fields."""
    if isinstance(earlier, dict):
        return isinstance(document, dict) and all(
            key in document and includes(document[key], earlier[key]) for key in earlier
        )
    if isinstance(earlier, list):
        return (
            isinstance(document, list)
            and len(document) == len(earlier)
            and all(map(includes, document, earlier, strict=True))
        )
    return document == earlier


def read_files(folder: Path) -> dict[Path, bytes]:
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_audit_gives_the_same_result_as_the_release(stored: StoredRelease, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = with_current_wording(stored.expected("audit"))
    assert expected["verdict"] == "witnessed"
    monkeypatch.chdir(stored.folder)  # the report has relative paths in it

    report = run_json("audit", "verify", "state1/ledger.jsonl", "--witness", "state2")

    for key in expected:
        assert includes(report.get(key), expected[key]), key


@LONG
@pytest.mark.parametrize(("model_folder", "kind"), [("state1", "shared-base"), ("build", "build")])
def test_lineage_of_a_released_model_verifies(stored: StoredRelease, model_folder: str, kind: str) -> None:
    digests = stored.committed("state1")
    last_round = max(digests)

    report = run_json("lineage", "verify", stored.folder / model_folder, "--state", stored.folder / "state1")

    # Every round since the charter was checked and replayed.
    full_coverage = {"records": last_round, "rounds": last_round, "means": last_round, "weights": True}
    assert report["coverage"].items() >= full_coverage.items()
    assert report["coverage"]["files"] > 0
    assert report["kind"] == kind
    assert report["run_id"] == stored.run.id
    assert report["round"] == last_round
    assert report["state_digest"] == digests[last_round]
    assert report["signer"] == stored.peers["state1"].peer_id


def test_build_manifest_reads_as_the_release_wrote_it(stored: StoredRelease) -> None:
    build = stored.folder / "build"
    as_written = json.loads((build / BUILD_MANIFEST_NAME).read_text())

    manifest = read_manifest(build)

    assert includes(json.loads(msgspec.json.encode(manifest)), as_written)
    assert manifest.result is not None
    # These raise an error unless today's code computes the same digests for the two models.
    require_digest(build / BASE_FOLDER, manifest.base.weights)
    require_digest(build / "model", manifest.result.digest)


@LONG
def test_exit_bundle_verifies_by_run_id_and_restores_the_state_folder(stored: StoredRelease, tmp_path: Path) -> None:
    digests = stored.committed("state1")
    last_round = max(digests)
    restored = tmp_path / "restored"

    report = run_json(
        "exit", "restore", stored.folder / "bundle.tapestry", "--run-id", stored.run.id, "--out", restored
    )

    assert report["peer"] == stored.peers["state1"].peer_id
    assert report["round"] == report["records"] == report["means"] == last_round
    assert report["state_digest"] == digests[last_round]
    assert report["ledger_entries"] == stored.expected("audit")["entries"]
    assert report["countersigned_frames"] > 0
    assert report["models"] == ["state/shared-base", "builds/build/model"]
    assert report["policies_missing"] == 0

    original_files = read_files(stored.folder / "state1")
    bundled_files = {path: data for path, data in original_files.items() if path.parts[0] not in NOT_IN_A_BUNDLE}
    assert read_files(restored / "state") == bundled_files
