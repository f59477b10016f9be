"""The stored runs of each release verify offline, and continue with the same commands."""

import shutil
import signal
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

from swarm import events
from tests.compat.released.stored_runs import CHARTER, SERVER, StoredRun, stored_runs
from tests.long import LONG, lab_after
from tests.processes.commands import STAND_IN_TRAINER, digests_by_round, run_json


@pytest.fixture(params=stored_runs())
def run(request: pytest.FixtureRequest, tmp_path: Path) -> StoredRun:
    return StoredRun.unpack(request.param, tmp_path)


def assert_same(now: dict[str, Any], then: dict[str, Any], *fields: str) -> None:
    assert {field: now[field] for field in fields} == {field: then[field] for field in fields}


def test_the_charter_and_every_ledger_verify(run: StoredRun) -> None:
    assert_same(run_json("charter", "verify", run.folder / CHARTER), run.expected["charter"], "run_id", "signatures")
    for state, then in run.expected["audit"].items():
        assert_same(run_json("audit", "verify", run.folder / state), then, "verdict", "peer", "entries", "bytes")


@pytest.mark.parametrize(
    ("run", "state", "said"),
    [
        ("4de837a-adapter", "server", "None of"),
        ("4de837a-found", "ada", "None of"),
        ("4de837a-found", "server", "Text has"),
    ],
    indirect=["run"],
)
def test_audit_distinguishes_model_files_from_text(run: StoredRun, state: str, said: str, tmp_path: Path) -> None:
    """These peers gave out frozen weights, a corpus's tokenizer, and a whole corpus: all under the kind `corpus`."""
    copy = shutil.copytree(run.folder / state, tmp_path / "copy", symlinks=True)
    found = run_json("audit", "verify", copy)
    sent = found["disclosure"]
    assert found["summary"].startswith(said)
    assert sent["model_file_bytes"] == found["bytes"]["corpus"] - sent["text_bytes"] > 0
    for file in (copy / "model-files").glob("corpus.*"):
        file.write_bytes(b"damaged")
    assert run_json("audit", "verify", copy)["summary"].startswith("Text may have left")


def test_every_state_folder_opens_at_the_recorded_digest(run: StoredRun, tmp_path: Path) -> None:
    """An export verifies the chain of records from the charter on."""
    for state in run.peers:
        made = run_json("export", run.folder / state, "--out", tmp_path / state, "--format", run.export_format)
        assert_same(made, run.expected["export"][state], "round", "state_digest")
        # Rounds in which leaving peers only hand over their votes do not change the model.
        digests = run.committed(state)
        assert made["round"] >= max(digests) > 0
        assert made["state_digest"] == digests[max(digests)]
    (weights,) = (run.folder / "export").glob("*.safetensors")
    np.testing.assert_equal(load_file(tmp_path / "ada" / weights.name), load_file(weights))


@pytest.mark.parametrize("run", [name for name in stored_runs() if name.endswith("-adapter")], indirect=True)
def test_an_adapter_is_merged_into_the_frozen_weights_of_a_state_folder(run: StoredRun, tmp_path: Path) -> None:
    """A volunteer has downloaded them, and the bootstrap node has links to them."""
    for state in run.peers:
        made = run_json("export", run.folder / state, "--out", tmp_path / state)
        assert_same(made, run.expected["export"][state], "round", "state_digest")
        assert list((tmp_path / state).glob("model*.safetensors"))


def test_the_lineage_of_the_stored_export_verifies(run: StoredRun) -> None:
    found = run_json("lineage", "verify", run.folder / "export", "--state", run.folder / "ada")
    assert_same(found, run.expected["lineage"], "valid", "run_id", "round", "state_digest", "frozen_digest", "signer")


@LONG
@pytest.mark.parametrize("trainer", lab_after(1, ("stand-in", "built-in")))
def test_stored_run_continues_for_two_rounds(run: StoredRun, trainer: str) -> None:
    """Only the built-in trainer takes a run's corpus, so a peer without text of its own gets some with the stand-in."""
    trainers = [state for state in run.commands if state != SERVER]
    before = [run.committed(state) for state in run.peers]
    last = max(map(max, before))
    stand_ins = {
        state: STAND_IN_TRAINER if "--data" in run.commands[state] else (*STAND_IN_TRAINER, "--data", "text")
        for state in trainers
        if "--cluster" not in run.commands[state]
    }
    with run.running(stand_ins if trainer == "stand-in" else None) as started:
        peers = [started[state] for state in run.peers]
        for peer in peers:
            assert peer.wait_for(events.StateReady).round >= run.expected["export"][peer.state.name]["round"]
        everyone = {started[state].id for state in trainers}
        first = peers[0].wait_for(
            events.RoundCommitted, lambda event: event.round > last and everyone <= set(event.contributors)
        )
        for peer in peers:
            peer.wait_for_round(first.round + 1)
        for peer in reversed(started.values()):
            assert peer.end(signal.SIGINT) == 0, peer.stderr
    digests = digests_by_round(*peers)
    for number, digest in (each for committed in before for each in committed.items()):
        digests.setdefault(number, set()).add(digest)
    assert all(len(each) == 1 for each in digests.values()), digests
    for peer in peers:
        assert not peer.events_of(events.FrameRefused)
        assert not peer.events_of(events.LedgerForked)
        assert run_json("audit", "verify", peer.state)["entries"] > run.expected["audit"][peer.state.name]["entries"]
