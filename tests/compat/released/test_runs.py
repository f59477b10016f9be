"""Tests that the stored runs of each release verify offline, and continue with the same commands.

Each release has left several kinds of runs, which `stored_runs.py` describes. They are named COMMIT-KIND. A run has a
state folder for its server and each peer, and `run.expected` has the reports that the release printed about them.
"""

import shutil
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

from swarm import events
from tests.compat.released.stored import NEWEST
from tests.compat.released.stored_runs import CHARTER, SERVER, StoredRun, stored_runs
from tests.long import LAB, LONG
from tests.processes.commands import STAND_IN_TRAINER, digests_by_round, run_json

ADAPTER_RUNS = [name for name in stored_runs() if name.endswith("-adapter")]
QUICK_RUNS = {f"{NEWEST}-found", f"{NEWEST}-consortium"}
CONTINUED_IN_CI = {"4de837a-adapter", "4de837a-secure", "ba25376-consortium", "ba25376-gateway"}
"""One run of each kind, mostly the oldest. CI opens the others without starting their peers.

The kind "governed" is continued by test_governed.py, and the kind "found" by tests/processes/test_upgrade.py.
"""


def runs_marked(mark: pytest.MarkDecorator, *, except_for: set[str]) -> list[object]:
    """Return the names of all stored runs as parameters."""
    return [name if name in except_for else pytest.param(name, marks=mark) for name in stored_runs()]


@pytest.fixture(params=runs_marked(LONG, except_for=QUICK_RUNS))
def run(request: pytest.FixtureRequest, unpacked_run: Callable[[str], StoredRun]) -> StoredRun:
    return unpacked_run(request.param)


def assert_same_fields(report: dict[str, Any], expected: dict[str, Any], *fields: str) -> None:
    assert {field: report[field] for field in fields} == {field: expected[field] for field in fields}


def test_the_charter_and_every_ledger_verify(run: StoredRun) -> None:
    charter_report = run_json("charter", "verify", run.folder / CHARTER)
    assert_same_fields(charter_report, run.expected["charter"], "run_id", "signatures")

    for state, expected in run.expected["audit"].items():
        audit_report = run_json("audit", "verify", run.folder / state)
        assert_same_fields(audit_report, expected, "verdict", "peer", "entries", "bytes")


@LONG
@pytest.mark.parametrize(
    ("run", "state", "summary_start"),
    [
        pytest.param("4de837a-adapter", "server", "None of", id="sent only frozen weights"),
        pytest.param("4de837a-found", "ada", "None of", id="sent only a tokenizer"),
        pytest.param("4de837a-found", "server", "Text has", id="sent a whole corpus"),
    ],
    indirect=["run"],
)
def test_audit_distinguishes_model_files_from_text(
    run: StoredRun, state: str, summary_start: str, tmp_path: Path
) -> None:
    """This release recorded both under the kind "corpus", so the audit must find out whether any text has left."""
    state_copy = shutil.copytree(run.folder / state, tmp_path / "copy", symlinks=True)

    report = run_json("audit", "verify", state_copy)

    assert report["summary"].startswith(summary_start)
    disclosed = report["disclosure"]
    assert disclosed["model_file_bytes"] > 0
    assert disclosed["model_file_bytes"] + disclosed["text_bytes"] == report["bytes"]["corpus"]

    # Without the list of the model's files, the audit cannot tell them apart, and says so.
    for file in (state_copy / "model-files").glob("corpus.*"):
        file.write_bytes(b"damaged")
    assert run_json("audit", "verify", state_copy)["summary"].startswith("Text may have left")


@LONG
def test_every_state_folder_opens_at_the_recorded_digest(run: StoredRun, tmp_path: Path) -> None:
    """Exporting a model verifies the chain of records from the charter on."""
    for state in run.peers:
        logged_digests = run.committed(state)
        last_logged_round = max(logged_digests)

        report = run_json("export", run.folder / state, "--out", tmp_path / state, "--format", run.export_format)

        assert_same_fields(report, run.expected["export"][state], "round", "state_digest")
        # Later rounds, in which leaving peers only hand over their votes, do not change the model.
        assert report["round"] >= last_logged_round > 0
        assert report["state_digest"] == logged_digests[last_logged_round]

    # The release has exported ada's model too, with the same weights.
    (stored_export,) = (run.folder / "export").glob("*.safetensors")
    np.testing.assert_equal(load_file(tmp_path / "ada" / stored_export.name), load_file(stored_export))


@LONG
@pytest.mark.parametrize("run", ADAPTER_RUNS, indirect=True)
def test_an_adapter_is_merged_into_the_frozen_weights_of_a_state_folder(run: StoredRun, tmp_path: Path) -> None:
    """The volunteer has downloaded the frozen weights, and the server has only links to them."""
    for state in run.peers:
        report = run_json("export", run.folder / state, "--out", tmp_path / state)

        assert_same_fields(report, run.expected["export"][state], "round", "state_digest")
        assert list((tmp_path / state).glob("model*.safetensors"))


@LONG
def test_the_lineage_of_the_stored_export_verifies(run: StoredRun) -> None:
    report = run_json("lineage", "verify", run.folder / "export", "--state", run.folder / "ada")

    fields = ("valid", "run_id", "round", "state_digest", "frozen_digest", "signer")
    assert_same_fields(report, run.expected["lineage"], *fields)


def stand_in_options(run: StoredRun) -> dict[str, list[str]]:
    """Return, by state folder, the options that replace each built-in trainer with the much faster stand-in."""
    options = {}
    for state, command in run.commands.items():
        if state == SERVER or "--cluster" in command:
            continue
        options[state] = list(STAND_IN_TRAINER)
        if "--data" not in command:
            options[state] += ["--data", "text"]  # only the built-in trainer takes a run's corpus
    return options


@LONG
@pytest.mark.parametrize("trainer", ["stand-in", pytest.param("built-in", marks=LAB)])
@pytest.mark.parametrize("name", runs_marked(LAB, except_for=CONTINUED_IN_CI))
def test_stored_run_continues_for_two_rounds(name: str, trainer: str, tmp_path: Path) -> None:
    run = StoredRun.unpack(name, tmp_path)
    stored_digests_by_peer = [run.committed(state) for state in run.peers]
    last_stored_round = max(max(digests) for digests in stored_digests_by_peer)
    options = stand_in_options(run) if trainer == "stand-in" else None

    with run.running(options, without=run.shut_out) as processes:
        peers = [processes[state] for state in run.peers]
        for peer in peers:
            assert peer.wait_for(events.StateReady).round >= run.expected["export"][peer.state.name]["round"]
        trainer_ids = [process.id for state, process in processes.items() if state != SERVER]
        first_new_round = peers[0].wait_for_updates_of(trainer_ids, after_round=last_stored_round).round
        for peer in peers:
            peer.wait_for_round(first_new_round + 1)
        for process in processes.values():  # all at once, or the others would train on while one stops
            process.process.send_signal(signal.SIGINT)
        for process in processes.values():
            assert process.end() == 0, process.stderr

    # No round, old or new, has two different states.
    all_digests = digests_by_round(*peers)
    for stored_digests in stored_digests_by_peer:
        for round_number, digest in stored_digests.items():
            all_digests.setdefault(round_number, set()).add(digest)
    assert all(len(digests) == 1 for digests in all_digests.values()), all_digests

    # Each ledger has continued.
    for peer in peers:
        assert not peer.events_of(events.FrameRefused)
        assert not peer.events_of(events.LedgerForked)
        assert run_json("audit", "verify", peer.state)["entries"] > run.expected["audit"][peer.state.name]["entries"]
