"""A gateway turns the steps of a cluster's training job into one update for each round, whatever goes wrong.

The gateway and the jobs are real, and talk through files in a shared folder. The test plays the peer's node. In most
tests the Shared Base is all zeros, a round has two steps, and each step lowers every weight by one. An update is the
base minus the trained weights, so **every element of an update equals the number of steps in it**.
"""

import errno
import json
import os
import threading
import time
import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from torch import nn

from peers.cluster import job as job_side
from peers.cluster import shared_files, writer
from peers.gateway import folder, rounds, scoring, scratch, weights
from peers.gateway.probe import Probe
from peers.gateway.tensors import CheckpointTensors
from peers.models.model import build
from peers.models.outline import weightless
from peers.models.weights import flatten_parameters
from swarm.charter.manifest import Recipe, Training
from swarm.clock import process_s
from swarm.errors import UsageError
from swarm.node.training.messages import (
    LAST_ROUND,
    Account,
    Evaluated,
    Finish,
    GoOn,
    HeldBack,
    HeldOut,
    Idle,
    Measured,
    Release,
    Released,
    Score,
    Scored,
    Stop,
    UpdateMade,
    Warned,
)
from swarm.vector.outer import OuterStep
from tests.processes.commands import wait_for
from tests.processes.credentials import TINY_MODEL
from tests.unit.peers.gateway.counting_job import (
    STEPS,
    TENSORS,
    TRAINING,
    CountingJob,
    last_update,
    next_warning,
    play_round,
    shorten_polling_intervals,
    update_values,
    warnings_so_far,
)
from tests.unit.peers.gateway.scripted_node import (
    TIMEOUT_S,
    TOKENS_PER_STEP,
    ScriptedNode,
    ThreadedJob,
    describe_tensors,
)

BATCH_NORM_NAMES = ("running_mean", "running_var", "bias", "weight")
BUFFER_SCALE = 1 / 16
"""The factor with which a batch norm's statistics enter the parameter vector."""


@pytest.fixture(autouse=True)
def short_polling_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    shorten_polling_intervals(monkeypatch)


@pytest.fixture
def node(tmp_path: Path) -> Iterator[ScriptedNode]:
    with ScriptedNode(tmp_path, TENSORS, TRAINING) as node:
        yield node


@pytest.fixture
def job(node: ScriptedNode, tmp_path: Path) -> Iterator[CountingJob]:
    """A running job that has made the update of round 1."""
    job = CountingJob()
    with job.running(tmp_path):
        assert play_round(node) == {STEPS}
        yield job


def play_overdue_round(node: ScriptedNode) -> np.ndarray:
    """Begin a round that is due at once, when the gateway knows of a step for it, and return its update."""
    if node.round:
        wait_for("a reported step", lambda: node.gateway._weights.new_work.steps > 0)
    node.begin_round(seconds=1e-6)
    return node.wait_for_update()


def has_given_next_update(node: ScriptedNode) -> bool:
    """Return whether the job has answered an order that the gateway has given a round ahead."""
    job = node.gateway.folder.job
    return job.kept_order is not None and (job.path / f"{job.kept_order}.done.json").exists()


@pytest.mark.parametrize(("layout", "waits"), [("strided", True), ("contiguous", True), ("contiguous", False)])
def test_each_step_is_in_one_update_of_each_fragment(tmp_path: Path, layout: Any, waits: bool) -> None:
    """Each round averages one of three fragments of the weights. Unless the job `waits`, it trains on meanwhile."""
    chunk_elements = 16
    training = Training(inner_steps=3 * STEPS, fragments=3, fragment_layout=layout, waits=waits)
    generator = np.random.default_rng(0)
    job = CountingJob(step_s=0.005)

    with ScriptedNode(tmp_path, TENSORS, training, chunk_elements) as node, job.running(tmp_path):
        update_sum_N = np.zeros(node.base_N.size)
        for _ in range(14):
            node.begin_round()
            update_sum_N += node.wait_for_update()

            assert last_update(node).tokens == TOKENS_PER_STEP * last_update(node).steps
            if waits:
                assert last_update(node).steps == STEPS
            total_steps = sum(update.steps for update in node.received_of_type(UpdateMade))
            for chunk, _ in node.fragments.chunk_slices(node.fragments.of_round(node.round)):
                assert set(update_sum_N[chunk]) == {total_steps}
                # Other peers move the base, which must not show in this peer's later updates.
                node.base_N[chunk] += generator.integers(-9, 9, chunk_elements)

    # The held-out loss is scored after every four passes over the three fragments, and that has lost no step either.
    assert [score.round for score in node.received_of_type(HeldOut)] == [0, 12]
    assert [score.round for score in node.received_of_type(Measured)] == [0, 12]


@pytest.mark.parametrize("has_job", [True, False])
def test_the_gateway_answers_a_node_that_waits_for_the_last_scores(tmp_path: Path, has_job: bool) -> None:
    with ScriptedNode(tmp_path, TENSORS, Training(inner_steps=STEPS)) as node:
        node.begin_round()
        if has_job:
            node.enter_context(CountingJob().running(tmp_path))
            node.wait_for_update()

        node.send(Stop(1, LAST_ROUND, node.share_weights(node.base_N + 1), wants_scores=True))
        node.receive(Evaluated)

    assert [score.round for score in node.received_of_type(Measured)] == ([0, 1] if has_job else [])


def test_short_rounds_overlap_with_moves_and_writes_and_lose_no_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The gateway orders each update ahead and collects it before the move, and the job writes it in the background."""
    monkeypatch.setattr(writer, "LARGE_BYTES", 1)
    chunk_elements = 16
    training = Training(inner_steps=3, fragments=3, fragment_layout="contiguous", waits=False, round_seconds=0.1)
    generator = np.random.default_rng(0)
    job = CountingJob(step_s=0.005)
    moved_later: list[int] = []
    real_move = weights.JobWeights.move_given_fragment

    def move_given_fragment(job_weights: weights.JobWeights, base_N: Any, fragment: int) -> None:
        if job_weights.job.kept_order is not None:
            moved_later.append(fragment)
        real_move(job_weights, base_N, fragment)

    monkeypatch.setattr(weights.JobWeights, "move_given_fragment", move_given_fragment)

    with ScriptedNode(tmp_path, TENSORS, training, chunk_elements) as node, job.running(tmp_path):
        update_sum_N = np.zeros(node.base_N.size)
        for _ in range(7):
            update_sum_N += play_overdue_round(node)

            total_steps = sum(update.steps for update in node.received_of_type(UpdateMade))
            for chunk, _ in node.fragments.chunk_slices(node.fragments.of_round(node.round)):
                assert set(update_sum_N[chunk]) == {total_steps}, "each step is in one update of each fragment"
                node.base_N[chunk] += generator.integers(-9, 9, chunk_elements)

    assert moved_later


def test_an_update_that_was_ordered_ahead_is_ordered_again_if_its_round_needs_more_steps(tmp_path: Path) -> None:
    training = Training(inner_steps=3, fragments=3, fragment_layout="contiguous", waits=False, round_seconds=0.1)
    job = CountingJob(step_s=0.005)

    with ScriptedNode(tmp_path, TENSORS, training, 16) as node, job.running(tmp_path):
        for _ in range(4):
            play_overdue_round(node)
        wait_for("the update that is ordered ahead", lambda: has_given_next_update(node))

        # That update cannot hold this many steps, but a new one would.
        min_steps = job.steps_begun + 1
        fragment = node.fragments.of_round(node.round + 1)
        wait_for("enough reported steps", lambda: node.gateway._weights.fragment_steps(fragment) >= min_steps)
        node.begin_round(seconds=1e-6, account=Account(min_steps=min_steps))
        node.wait_for_update()

    fragment_steps = last_update(node).fragment_steps
    assert fragment_steps is not None
    assert fragment_steps >= min_steps


def test_the_time_of_a_step_is_measured_over_the_recent_rounds(
    node: ScriptedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.close()  # the test calls the gateway itself
    now_s = 0.0
    monkeypatch.setattr(rounds, "process_s", lambda: now_s)
    job: Any = SimpleNamespace(status=SimpleNamespace(steps=100))
    node.gateway._step_counts.append((now_s, job.status.steps))  # as at the job's admission

    def measure_after_a_round(steps: int) -> float:
        nonlocal now_s
        now_s += 10.0
        job.status.steps += steps
        return node.gateway._measure_step_s(job)

    # A step outlasts a round. Until the first one ends, the time so far is all that is known.
    assert [measure_after_a_round(steps) for steps in (0, 0, 1, 0, 0, 1)] == [10, 20, 30, 40, 50, 30]

    # The job becomes faster, and its slow rounds are forgotten.
    *_, with_a_slow_round, without = [measure_after_a_round(5) for _ in range(rounds._PACE_ROUNDS)]
    assert with_a_slow_round > 2
    assert without == 2


def test_a_job_that_takes_minutes_to_load_is_scored_less_often(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 0.0
    monkeypatch.setattr(scoring, "process_s", lambda: now_s)
    job: Any = SimpleNamespace(status=SimpleNamespace(has_held_out=True))
    reporter: Any = SimpleNamespace(send=lambda message: None)
    scorer = scoring.BaseScorer(None, TENSORS, fragment_count=1, reporter=reporter)
    with scorer.timing():
        now_s += 300.0
    scorer.begin_round(100)

    now_s += 3600.0
    assert not scorer.is_due(job)
    now_s += 7.5 * 3600.0
    assert scorer.is_due(job)


def test_a_single_fragment_is_never_in_the_gateways_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # The job runs in this process too, so its buffers for JSON files and for writing in the background would count.
    monkeypatch.setattr(shared_files, "MAX_JSON_BYTES", 2**16)
    monkeypatch.setattr(writer, "MAX_HELD_BYTES", 0)
    layers = nn.ModuleList(nn.Linear(256, 256, bias=False) for _ in range(64))
    model = nn.ModuleDict({"layers": layers})
    tensors = describe_tensors({name: tuple(parameter.shape) for name, parameter in model.named_parameters()})

    with ScriptedNode(tmp_path, tensors, TRAINING, chunk_elements=2**16) as node, ThreadedJob(model).running(tmp_path):
        node.callback(tracemalloc.stop)
        tracemalloc.start()
        for _ in range(2):
            node.begin_round()
            node.receive(UpdateMade)

        _, peak_bytes = tracemalloc.get_traced_memory()
        assert peak_bytes < node.base_N.nbytes / 4


def test_a_job_with_larger_batches_than_planned_gets_less_momentum(tmp_path: Path) -> None:
    training = replace(TRAINING, batch_size=1, sequence_length=TOKENS_PER_STEP // 2)
    job = CountingJob()
    (group,) = job.optimizer.param_groups
    job.engine._own_settings[0]["betas"] = (0.9, 0.99)

    with ScriptedNode(tmp_path, TENSORS, training) as node, job.running(tmp_path):
        play_round(node)
        play_round(node, outer_step=OuterStep(max_inner_lag=2.0))

    assert group["betas"] == (0.5, 0.99), "half as many steps allow a lag of one step"


def test_the_job_has_the_runs_warm_up_and_an_amended_rate(tmp_path: Path) -> None:
    training = replace(TRAINING, inner_lr=4.0, recipe=Recipe(warmup_steps=4))
    job = CountingJob()

    with ScriptedNode(tmp_path, TENSORS, training) as node, job.running(tmp_path):
        play_round(node)
        play_round(node)
        play_round(node, inner_lr=0.5)

    assert job.learning_rates == [1, 2, 3, 4, 0.5, 0.5]


@pytest.mark.parametrize(
    ("run_optimizer", "inner_lr", "job_has_muon", "is_warned"),
    [
        pytest.param("muon", None, False, True, id="AdamW at Muon's rate"),
        pytest.param("muon", None, True, False, id="Muon at its own rate"),
        pytest.param("muon", 0.002, False, False, id="a rate that is amended to suit both"),
        pytest.param("adamw", None, False, False, id="a rate that the founder has chosen for AdamW"),
    ],
)
def test_the_gateway_warns_if_adamw_gets_a_rate_that_suits_only_muon(
    tmp_path: Path, run_optimizer: Any, inner_lr: float | None, job_has_muon: bool, is_warned: bool
) -> None:
    training = replace(TRAINING, inner_lr=0.007, recipe=Recipe(optimizer=run_optimizer))
    job = CountingJob()
    matrix_optimizer = torch.optim.Muon if job_has_muon else torch.optim.AdamW
    job.engine = job_side.Engine(job.model, [matrix_optimizer([job.model.weight]), torch.optim.AdamW([job.model.bias])])

    with ScriptedNode(tmp_path, TENSORS, training) as node, job.running(tmp_path):
        assert play_round(node, inner_lr=inner_lr) == {STEPS}

    assert ("tapestry run set --inner-lr 0.002" in warnings_so_far(node)) == is_warned


def test_a_rollback_sets_the_weights_and_resets_the_optimizer(node: ScriptedNode, job: CountingJob) -> None:
    job.optimizer.state[job.model.bias] = {"momentum_buffer": None}
    node.base_N[:] = 7
    node.round = 0

    assert play_round(node, keeps_steps=False, is_fresh=True) == {STEPS}

    assert job.weight_values == {7 - STEPS}
    assert not job.optimizer.state


def test_a_candidate_is_scored_and_the_weights_stay(node: ScriptedNode, job: CountingJob) -> None:
    """A candidate is a proposed next base. This job's loss is its first weight, so it shows what was scored."""
    candidate_N = np.full_like(node.base_N, 3)

    node.send(Score(number=1, table=node.share_weights(candidate_N)))

    assert node.receive(Scored) == Scored(number=1, loss=3.0, pieces=(3.0,))
    assert job.weight_values == {-STEPS}


def test_steps_made_while_disconnected_go_into_the_next_update(node: ScriptedNode, job: CountingJob) -> None:
    node.send(GoOn())  # tells the gateway to train without a round
    wait_for("more steps", lambda: job.steps_begun > 2 * STEPS)

    values = play_round(node)

    assert values == {last_update(node).steps}
    assert last_update(node).steps > STEPS


@pytest.mark.usefixtures("job")
def test_timed_round_ends_when_due_or_on_request(node: ScriptedNode) -> None:
    values = play_round(node, seconds=0.05)
    assert values == {last_update(node).steps}

    node.begin_round(seconds=3600.0)
    node.send(Finish(node.round))
    values = update_values(node)
    assert values == {last_update(node).steps}


def test_without_a_job_the_node_gets_all_its_answers(node: ScriptedNode) -> None:
    node.begin_round()
    assert node.receive(Idle).is_idle

    node.send(Release())
    node.receive(Released)

    node.send(Score(number=1, table=node.share_weights(node.base_N)))
    assert node.receive(Scored).loss is None

    assert play_round(node, seconds=0.0) == {0}
    assert last_update(node).tokens == 0


def test_nan_discards_the_steps_and_the_optimizer_state(node: ScriptedNode, job: CountingJob) -> None:
    job.model.weight.data[3, 3] = torch.nan
    job.optimizer.state[job.model.bias] = {}

    assert play_round(node) == {STEPS}

    assert job.steps_begun == 3 * STEPS, "round 1, and round 2 twice"
    assert not job.optimizer.state
    assert "its weight has a NaN" in warnings_so_far(node)


@pytest.mark.parametrize(
    ("module", "failing_function"),
    [(weights, "write_rows"), (job_side, "encode_boxes"), (os, "fsync"), (scratch, "write_all")],
)
def test_a_full_disk_is_named_and_waited_out(
    node: ScriptedNode, job: CountingJob, module: Any, failing_function: str
) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    node.base_N[:] = 5
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, failing_function, fail)
        node.begin_round()
        assert "No space left" in next_warning(node)

    assert update_values(node) == {STEPS}
    assert job.weight_values == {5 - STEPS}


@pytest.mark.usefixtures("job")
def test_late_files_are_awaited_up_to_a_limit(node: ScriptedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    real_write = shared_files.write_atomically
    arrivals = ["late", "never", "at once"]

    def write_unreliably(path: Path, content: bytes) -> int:
        """Let the last bytes of the job's next three tensor files appear as `arrivals` says."""
        arrival = arrivals.pop(0) if path.suffix == ".safetensors" else "at once"
        if arrival == "at once":
            return real_write(path, content)
        real_write(path, content[:-4])
        if arrival == "late":
            threading.Timer(0.1, real_write, (path, content)).start()
        return len(content)

    monkeypatch.setattr(shared_files, "write_atomically", write_unreliably)

    # The gateway waits for the late file.
    assert play_round(node) == {STEPS}
    assert not warnings_so_far(node)

    # It gives up on the file that never becomes whole, and gets the update from the third one.
    monkeypatch.setattr(folder, "LATE_FILES_S", 0.1)
    assert play_round(node) == {STEPS}
    assert "has not shown its files" in warnings_so_far(node)


def test_a_slow_file_system_costs_no_step(
    node: ScriptedNode, job: CountingJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    real_write = shared_files.write_atomically

    def write_slowly(path: Path, content: bytes) -> int:
        time.sleep(0.1)
        return real_write(path, content)

    # Each write takes longer than the job may be silent.
    monkeypatch.setattr(folder, "SILENT_AFTER_S", 0.02)
    monkeypatch.setattr(shared_files, "write_atomically", write_slowly)

    assert play_round(node) == {STEPS}

    assert job.steps_begun == 2 * STEPS
    assert not warnings_so_far(node)


def test_the_heartbeat_tells_a_slow_job_from_a_dead_one(
    node: ScriptedNode, job: CountingJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    read_heartbeat = folder._read_heartbeat
    seconds_per_beat = 10
    skipped_s = 0.0

    def read_heartbeat_and_skip_time(*arguments: Any) -> bool:
        """Move the gateway's clock forward at each new heartbeat, so that minutes pass quickly."""
        nonlocal skipped_s
        has_new_beat = read_heartbeat(*arguments)
        if has_new_beat:
            skipped_s += seconds_per_beat
        return has_new_beat

    monkeypatch.setattr(folder, "process_s", lambda: process_s() + skipped_s)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(folder, "_read_heartbeat", read_heartbeat_and_skip_time)

        # A very long step is no problem while the heartbeat continues.
        job.may_step.clear()
        node.begin_round()
        wait_for("a long step", lambda: skipped_s > 3 * folder.DEAD_AFTER_S)
        job.may_step.set()
        assert update_values(node) == {STEPS}
        assert "heartbeat" not in warnings_so_far(node)

        # A job whose heartbeat stops is reported.
        patch.setattr(folder, "DEAD_AFTER_S", seconds_per_beat + 0.1)
        patch.setattr(job_side._Heartbeat, "publish", lambda self: None)
        assert "has no heartbeat" in node.receive(Warned).text

    # If it was only suspended, it is used again once its heartbeat is back.
    assert play_round(node) == {STEPS}


def test_one_of_two_jobs_in_a_folder_is_refused(node: ScriptedNode, job: CountingJob, tmp_path: Path) -> None:
    second_job = CountingJob()

    with second_job.running(tmp_path):
        wait_for("a refusal", lambda: bool(second_job.error or job.error))

        assert "uses this folder" in second_job.error + job.error
        assert play_round(node) == {STEPS}


@pytest.mark.usefixtures("job")
def test_second_gateway_in_a_folder_is_refused(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="another gateway uses"):
        folder.SharedFolder(tmp_path, run_id="", pause=time.sleep, warn=print)


def test_a_job_outlives_its_gateway(tmp_path: Path) -> None:
    job = CountingJob()

    with job.running(tmp_path):
        for base_value in (10, 20):
            with ScriptedNode(tmp_path, TENSORS, TRAINING) as node:
                node.base_N[:] = base_value

                assert play_round(node) == {STEPS}
                assert job.weight_values == {base_value - STEPS}


def test_job_receives_the_data_position_of_the_last_update(tmp_path: Path) -> None:
    # The second job continues in the text where the first one stopped.
    for expected_position in (STEPS, 2 * STEPS):
        job = CountingJob()
        with ScriptedNode(tmp_path, TENSORS, TRAINING) as node, job.running(tmp_path):
            play_round(node)

            (position_file,) = tmp_path.glob("position-*.json")
            assert job.position == expected_position
            assert json.loads(position_file.read_text()) == [expected_position]

    # A damaged position is reported.
    position_file.write_text("[4")
    with ScriptedNode(tmp_path, TENSORS, TRAINING) as node, CountingJob().running(tmp_path):
        node.begin_round()
        assert f"{position_file} cannot be read" in next_warning(node)


def test_a_waiting_job_does_not_serve_another_run(node: ScriptedNode, job: CountingJob, tmp_path: Path) -> None:
    node.close()

    # Other training settings make another charter, and so another run.
    with ScriptedNode(tmp_path, TENSORS, Training(inner_steps=3)) as other_node:
        other_node.begin_round()
        assert "started for another run" in next_warning(other_node)

    assert job.steps_begun == STEPS


def hang_in_next_round(node: ScriptedNode, job: CountingJob) -> None:
    """Begin round 2, and wait until the job hangs in its first step."""
    job.may_step.clear()
    node.begin_round()
    wait_for("a step", lambda: job.steps_begun == STEPS + 1)


def test_a_job_that_hangs_is_replaced(
    monkeypatch: pytest.MonkeyPatch, node: ScriptedNode, job: CountingJob, tmp_path: Path
) -> None:
    hang_in_next_round(node, job)

    # Another round brings an order, which the job does not answer.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(folder, "SLOW_AFTER_S", 0.1)
        node.begin_round()
        assert "has not answered" in node.receive(Warned).text
        assert node.receive(Idle).is_idle

    with CountingJob().running(tmp_path):
        assert update_values(node) == {STEPS}

    # Let the old job end. The files of its last order are gone, and it need not wait for them.
    monkeypatch.setattr(shared_files, "LATE_FILES_S", 0.0)
    job.may_step.set()


def test_a_job_that_hangs_while_no_order_waits_is_replaced(
    monkeypatch: pytest.MonkeyPatch, node: ScriptedNode, job: CountingJob, tmp_path: Path
) -> None:
    hang_in_next_round(node, job)

    monkeypatch.setattr(folder, "LONGEST_STEP_S", 1.0)
    assert "step is overdue" in node.receive(Warned).text
    assert node.receive(Idle).is_idle

    with CountingJob().running(tmp_path):
        assert update_values(node) == {STEPS}
    job.may_step.set()


class SlowlyLoadingJob(CountingJob):
    """A job that hangs while it loads its first base, which ends with scoring it, until `may_finish_loading` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.is_loading = threading.Event()
        self.may_finish_loading = threading.Event()
        self.engine.held_out = self._score_slowly

    def _score_slowly(self) -> list[float]:
        self.is_loading.set()
        self.may_finish_loading.wait(TIMEOUT_S)
        return [1.0]


def miss_first_round(node: ScriptedNode, job: SlowlyLoadingJob) -> None:
    """Begin round 1, and let it go by while the job is still loading. Afterwards the base is all fives."""
    node.begin_round()
    assert job.is_loading.wait(TIMEOUT_S)
    node.send(Release())
    node.receive(Released)
    node.base_N[:] = 5


def test_slow_load_continues_into_the_next_round(node: ScriptedNode, tmp_path: Path) -> None:
    job = SlowlyLoadingJob()
    with job.running(tmp_path):
        miss_first_round(node, job)

        node.begin_round(keeps_steps=False)
        job.may_finish_loading.set()

        assert update_values(node) == {STEPS}
        assert job.weight_values == {5 - STEPS}
    assert len(node.received_of_type(HeldOut)) == 1, "it has loaded only once"


def test_slow_load_does_not_delay_a_stop(node: ScriptedNode, tmp_path: Path) -> None:
    job = SlowlyLoadingJob()
    with job.running(tmp_path):
        miss_first_round(node, job)

        node.send(Stop(round=1, reason="", table=node.share_weights(node.base_N)))
        node.gateway_thread.join(TIMEOUT_S / 2)

        assert not node.gateway_thread.is_alive()
        job.may_finish_loading.set()


def test_incompatible_jobs_are_refused_and_the_next_one_is_accepted(node: ScriptedNode, tmp_path: Path) -> None:
    wrong_models = {"has the shape": nn.Linear(8, 30), "master weights": nn.Linear(7, 30).bfloat16()}
    node.begin_round()

    for cause, model in wrong_models.items():
        job = CountingJob(model)
        with job.running(tmp_path) as thread:
            assert cause in next_warning(node)
            thread.join(TIMEOUT_S)
        assert cause in job.error

    with CountingJob().running(tmp_path):
        assert update_values(node) == {STEPS}


def test_buffers_are_encoded_into_the_parameter_vector(tmp_path: Path) -> None:
    """The vector holds a variance as its scaled square root. Two steps raise this one from 2² to 3²."""
    model = nn.BatchNorm1d(1)
    tensors = describe_tensors(dict.fromkeys(BATCH_NORM_NAMES, (1,)), num_batches_tracked=torch.tensor(5))
    job = ThreadedJob(model, step=lambda: model.running_var.add_(2.5))

    with ScriptedNode(tmp_path, tensors, TRAINING) as node, job.running(tmp_path):
        node.base_N[BATCH_NORM_NAMES.index("running_var")] = 2 * BUFFER_SCALE
        node.begin_round()

        assert node.wait_for_update().tolist() == [0, (2 - 3) * BUFFER_SCALE, 0, 0]
        assert model.running_var == 3**2
        assert model.num_batches_tracked == 5


@pytest.mark.parametrize("next_round", [1, 3], ids=["the round again", "the fragment's next round"])
def test_buffer_changes_of_a_sent_update_are_not_sent_again(tmp_path: Path, next_round: int) -> None:
    """Each round has one step. The statistics are in the first of two fragments, which the odd rounds average."""
    model = nn.BatchNorm1d(16)
    training = Training(inner_steps=2, fragments=2, fragment_layout="contiguous")
    tensors = describe_tensors(dict.fromkeys(BATCH_NORM_NAMES, (16,)))
    batch_means = [torch.tensor(64.0), torch.tensor(0.0)]
    job = ThreadedJob(model, step=lambda: model.running_mean.lerp_(batch_means.pop(0), 0.5))

    with ScriptedNode(tmp_path, tensors, training) as node, job.running(tmp_path):
        # The first step moves the running mean half way from 0 to 64.
        assert play_round(node) == {0, -32 * BUFFER_SCALE}

        # The second step leaves a mean of 0 unchanged, so anything in its update would stem from the first.
        node.round = next_round - 1
        assert play_round(node) == {0}


def play_first_round_with_probe(tmp_path: Path, model: Any, precision: str) -> ScriptedNode:
    """Let a gateway compare a job's losses on probe tokens with those of the run's model, which is `TINY_MODEL`."""
    with weightless():
        run_model = build(json.dumps(TINY_MODEL))
    tensors = CheckpointTensors.of_model(run_model)
    probe = Probe(run_model, sequence_length=32)

    def token_losses(tokens: torch.Tensor) -> torch.Tensor:
        with torch.autocast("cpu", enabled=precision == "bfloat16"):
            logits = model(tokens[None, :-1]).logits[0]
        return nn.functional.cross_entropy(logits.float(), tokens[1:], reduction="none")

    with ScriptedNode(tmp_path, tensors, TRAINING, chunk_elements=1024, probe=probe) as node:
        node.base_N[:] = flatten_parameters(model)
        with ThreadedJob(model, token_losses=token_losses, precision=precision).running(tmp_path):
            node.begin_round()
            node.receive(Warned | UpdateMade)
    return node


@pytest.mark.parametrize("precision", ["float32", "bfloat16"])
def test_job_that_computes_the_runs_model_passes_the_probe_and_keeps_the_base(tmp_path: Path, precision: str) -> None:
    model = build(json.dumps(TINY_MODEL))

    node = play_first_round_with_probe(tmp_path, model, precision)

    assert "computes another model" not in warnings_so_far(node)
    assert np.array_equal(flatten_parameters(model), node.base_N)


@pytest.mark.parametrize("precision", ["float32", "bfloat16"])
def test_another_row_order_is_refused_even_in_an_untrained_model(tmp_path: Path, precision: str) -> None:
    """Frameworks differ in how they order the rows of queries and keys for the rotary embedding."""

    def reorder_within_heads(_module: nn.Module, _inputs: object, output: torch.Tensor) -> torch.Tensor:
        heads_of_pairs = output.unflatten(-1, (2, 8, 2))
        return heads_of_pairs.transpose(-1, -2).flatten(-3)

    model = build(json.dumps(TINY_MODEL))
    attention = model.model.layers[0].self_attn
    attention.q_proj.register_forward_hook(reorder_within_heads)
    attention.k_proj.register_forward_hook(reorder_within_heads)

    node = play_first_round_with_probe(tmp_path, model, precision)

    assert "computes another model" in warnings_so_far(node)


@pytest.mark.parametrize("waits", [True, False])
def test_a_hurried_job_gets_the_steps_that_a_secure_sum_needs(tmp_path: Path, waits: bool) -> None:
    min_steps = 5 * STEPS
    job = CountingJob(step_s=0.005)
    job.free_steps = 1
    job.may_step.clear()

    with ScriptedNode(tmp_path, TENSORS, replace(TRAINING, waits=waits)) as node, job.running(tmp_path):
        node.begin_round(account=Account(min_steps=min_steps), is_secure=True)
        node.send(Finish(1))
        node.receive(HeldBack)
        job.may_step.set()
        (steps,) = update_values(node)

    assert steps >= min_steps
    assert last_update(node).fragment_steps == steps
    assert node.received_of_type(HeldBack) == [HeldBack(1)]


def test_a_job_that_does_not_wait_keeps_its_later_steps_when_a_secure_sum_fails(tmp_path: Path) -> None:
    """The charter's job waits, but an amendment has ended that."""
    job = CountingJob(step_s=0.005)

    with ScriptedNode(tmp_path, TENSORS, TRAINING) as node, job.running(tmp_path):
        (spent_steps,) = play_round(node, waits=False, is_secure=True)
        wait_for("later steps", lambda: job.steps_begun > spent_steps + 2 * STEPS)

        node.round = 0  # the node asks for the same round again
        (new_steps,) = play_round(node, waits=False, is_secure=True)

    assert new_steps == last_update(node).steps >= 2 * STEPS
    assert spent_steps + new_steps <= job.steps_begun
    # The job's weights lack exactly the spent steps, apart from one that may have been under way at the end.
    assert job.steps_begun - spent_steps + min(job.weight_values) in (0, 1)
