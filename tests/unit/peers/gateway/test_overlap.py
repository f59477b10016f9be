"""A job trains while it reads a base and while it is checked, and its last steps outlive it. No step counts twice.

Each step lowers every weight by one, so an element of an update is the number of steps in it.
"""

import errno
import json
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from peers.cluster import job as job_side
from peers.cluster import reader, shared_files, writer
from peers.gateway import weights
from peers.gateway.contract import RefusedError
from peers.gateway.probe import Probe
from swarm.charter.manifest import Training
from swarm.node.training.messages import Account, HeldOut, Idle, UpdateMade, Warned
from swarm.node.training.update_states import MAX_MISSED
from tests.processes.commands import wait_for
from tests.unit.peers.gateway.counting_job import (
    STEPS,
    TENSORS,
    CountingJob,
    last_update,
    next_warning,
    play_round,
    shorten_polling_intervals,
    update_values,
    warnings_so_far,
)
from tests.unit.peers.gateway.scripted_node import TIMEOUT_S, TOKENS_PER_STEP, ScriptedNode

FRAGMENTS = 3
WAITING = Training(inner_steps=FRAGMENTS * STEPS, fragments=FRAGMENTS, fragment_layout="contiguous")
CONTINUING = replace(WAITING, waits=False)


@pytest.fixture(autouse=True)
def short_polling_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    shorten_polling_intervals(monkeypatch)


@pytest.fixture
def node(tmp_path: Path) -> Iterator[ScriptedNode]:
    with ScriptedNode(tmp_path, TENSORS, WAITING) as node:
        yield node


def steps_in_round(node: ScriptedNode, **base_fields: Any) -> float:
    """Play a round, and return the steps in its update. The other peers move the base, which must not show later."""
    (steps,) = play_round(node, **base_fields) - {0}
    assert steps == last_update(node).fragment_steps
    for chunk, _ in node.fragments.chunk_slices(node.fragments.of_round(node.round)):
        node.base_N[chunk] += node.round
    return steps


def let_job_leave(node: ScriptedNode, folder: Path, rounds: int) -> None:
    """Run a job through some rounds, and let it leave after one step of the next, which gets no update from it."""
    job = CountingJob()
    job.leaves_after = rounds * STEPS + 1
    with job.running(folder) as thread:
        for _ in range(rounds):
            steps_in_round(node)
        node.begin_round()
        while "has left" not in next_warning(node):
            pass
        thread.join(TIMEOUT_S)
    assert not job.error


# --- the last steps of a job ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("layout", "waits"), [("strided", True), ("contiguous", True), ("contiguous", False)])
def test_each_step_of_several_jobs_is_in_one_update_of_each_fragment(tmp_path: Path, layout: Any, waits: bool) -> None:
    jobs = [CountingJob(step_s=0.005) for _ in range(3)]
    steps_by_fragment = [0.0] * FRAGMENTS

    with ScriptedNode(tmp_path, TENSORS, replace(WAITING, fragment_layout=layout, waits=waits)) as node:
        # The second job leaves before all fragments have taken the steps of the first.
        for job, rounds in zip(jobs, (4, 1, 3), strict=True):
            with job.running(tmp_path) as thread:
                for _ in range(rounds):
                    steps = steps_in_round(node)
                    steps_by_fragment[node.fragments.of_round(node.round)] += steps
                job.connection.leave()
                thread.join(TIMEOUT_S)
                while "has left" not in next_warning(node):
                    pass

        kept_steps = [node.gateway._last_steps.count(fragment) for fragment in range(FRAGMENTS)]
        unreported_tokens = node.gateway._last_steps._work.tokens

    all_steps = sum(job.steps_begun for job in jobs)
    assert np.add(steps_by_fragment, kept_steps).tolist() == [all_steps] * FRAGMENTS
    reported_tokens = sum(update.tokens for update in node.received_of_type(UpdateMade))
    assert reported_tokens + unreported_tokens == TOKENS_PER_STEP * all_steps


def test_last_steps_count_toward_a_secure_sum_and_move_the_position(node: ScriptedNode, tmp_path: Path) -> None:
    let_job_leave(node, tmp_path, rounds=2)
    (position_file,) = tmp_path.glob("position-*.json")
    assert json.loads(position_file.read_text()) == [5]

    node.round -= 1  # the round that the job has left, whose fragment lacks all five steps
    with CountingJob().running(tmp_path):
        assert steps_in_round(node, account=Account(min_steps=5 + STEPS)) == 5 + STEPS


@pytest.mark.parametrize(("rounds_later", "keeps_steps"), [(1, False), (MAX_MISSED * FRAGMENTS + 1, True)])
def test_last_steps_are_dropped_with_the_nodes_or_when_too_old(
    node: ScriptedNode, tmp_path: Path, rounds_later: int, keeps_steps: bool
) -> None:
    let_job_leave(node, tmp_path, rounds=1)
    node.round += rounds_later - 1
    node.begin_round(keeps_steps=keeps_steps)

    with CountingJob().running(tmp_path):
        assert update_values(node) == {0, STEPS}


def test_a_file_makes_the_job_leave(node: ScriptedNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(job_side.LEAVE_FILE_VARIABLE, str(tmp_path / "leave"))

    with CountingJob().running(tmp_path) as thread:
        steps_in_round(node)
        (tmp_path / "leave").touch()
        assert node.receive(Idle).is_idle
        thread.join(TIMEOUT_S)

        assert not thread.is_alive()
        assert "has left" in next_warning(node)


def test_last_steps_with_a_nan_are_dropped(node: ScriptedNode, tmp_path: Path) -> None:
    job = CountingJob()
    with job.running(tmp_path):
        steps_in_round(node)
        job.model.weight.data[-1, -1] = np.nan
        job.connection.leave()
        assert "has a NaN" in next_warning(node)

    with CountingJob().running(tmp_path):
        assert steps_in_round(node) == STEPS


def test_a_job_leaves_although_its_gateway_is_gone(
    node: ScriptedNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(job_side, "LEAVING_PATIENCE_S", 0.05)
    job = CountingJob()
    with job.running(tmp_path) as thread:
        steps_in_round(node)
        node.close()
        job.connection.leave()
        thread.join(TIMEOUT_S)

        assert not thread.is_alive()
    assert "they are lost" in caplog.text


# --- reading in the background ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("max_held_bytes", [2**20, 0])
def test_changes_that_are_read_in_the_background_show_in_no_update(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, max_held_bytes: int
) -> None:
    monkeypatch.setattr(weights, "BACKGROUND_BYTES", 0)
    monkeypatch.setattr(writer, "MAX_HELD_BYTES", max_held_bytes)
    steps_by_fragment = [0.0] * FRAGMENTS

    with ScriptedNode(tmp_path, TENSORS, CONTINUING) as node, CountingJob(step_s=0.005).running(tmp_path):
        for _ in range(7):
            steps = steps_in_round(node)
            fragment = node.fragments.of_round(node.round)
            steps_by_fragment[fragment] += steps

            assert steps_by_fragment[fragment] == sum(update.steps for update in node.received_of_type(UpdateMade))


def test_a_job_trains_on_while_the_folder_is_slow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(weights, "BACKGROUND_BYTES", 0)
    is_reading, may_finish = threading.Event(), threading.Event()
    real_map_files = reader.Reader._map_files

    def map_files_slowly(own_reader: reader.Reader) -> Any:
        is_reading.set()
        may_finish.wait(TIMEOUT_S)
        return real_map_files(own_reader)

    job = CountingJob(step_s=0.005)
    with ScriptedNode(tmp_path, TENSORS, CONTINUING) as node, job.running(tmp_path):
        steps_in_round(node)
        monkeypatch.setattr(reader.Reader, "_map_files", map_files_slowly)
        node.begin_round()
        assert is_reading.wait(TIMEOUT_S)

        steps_before = job.steps_begun
        wait_for("steps during the read", lambda: job.steps_begun > steps_before + 2)
        may_finish.set()

        assert update_values(node) == {0, last_update(node).fragment_steps}


def test_no_update_is_made_from_a_job_that_could_not_add_a_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(weights, "BACKGROUND_BYTES", 0)
    real_await_tensors = shared_files.await_tensors
    failures = [OSError(errno.EIO, "Input/output error")] * 2  # in the background, and then directly

    def await_tensors(path: Path, size_bytes: int) -> Any:
        if failures:
            raise failures.pop()
        return real_await_tensors(path, size_bytes)

    with ScriptedNode(tmp_path, TENSORS, CONTINUING) as node, CountingJob(step_s=0.005).running(tmp_path):
        steps_in_round(node)
        monkeypatch.setattr(shared_files, "await_tensors", await_tensors)

        assert steps_in_round(node) > 0
        assert "could not obey `add`" in warnings_so_far(node)


# --- training while being checked -------------------------------------------------------------------------------------


class SlowProbe(Probe):
    """A probe whose verdict comes when the job has made some steps."""

    def __init__(self, job: CountingJob, *, agrees: bool) -> None:
        self.tokens = [0, 0]
        self._job = job
        self._agrees = agrees
        job.engine.token_losses = lambda tokens: [1.0]

    def check(self, base_N: Any, losses: Sequence[float], precision: str) -> None:
        wait_for("steps during the check", lambda: self._job.steps_begun > 2 * STEPS)
        if not self._agrees:
            raise RefusedError("it computes another model")


def test_steps_during_the_check_count(tmp_path: Path) -> None:
    job = CountingJob(step_s=0.005)

    with ScriptedNode(tmp_path, TENSORS, CONTINUING, probe=SlowProbe(job, agrees=True)) as node, job.running(tmp_path):
        assert steps_in_round(node) >= 2 * STEPS


def test_nothing_is_used_of_a_job_that_fails_its_check(tmp_path: Path) -> None:
    job = CountingJob(step_s=0.005)

    with ScriptedNode(tmp_path, TENSORS, CONTINUING, probe=SlowProbe(job, agrees=False)) as node, job.running(tmp_path):
        node.begin_round()

        assert "computes another model" in node.receive(Warned).text
        wait_for("the job's end", lambda: "another model" in job.error)
        assert not node.received_of_type(UpdateMade | HeldOut)
