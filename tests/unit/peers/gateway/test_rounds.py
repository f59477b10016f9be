"""A gateway between a scripted node and real jobs."""

import errno
import json
import os
import threading
import time
import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from torch import nn

from peers.cluster import job as job_side
from peers.cluster import shared_files
from peers.gateway import folder, rounds, weights
from peers.gateway.probe import Probe
from peers.gateway.tensors import CheckpointTensors
from peers.models.model import build
from peers.models.outline import weightless
from peers.models.weights import flatten_parameters
from swarm.charter.manifest import Recipe, Training
from swarm.clock import process_s
from swarm.errors import UsageError
from swarm.node.training.messages import (
    Finish,
    GoOn,
    HeldOut,
    Idle,
    Release,
    Released,
    Score,
    Scored,
    Stop,
    UpdateMade,
    Warned,
)
from tests.processes.commands import wait_for
from tests.processes.credentials import TINY_MODEL
from tests.unit.peers.gateway.scripted_node import TIMEOUT_S, ScriptedNode, ThreadedJob, describe_tensors

TENSORS = describe_tensors({"bias": (30,), "weight": (30, 7)})
TRAINING = Training(inner_steps=2)


class Counting(ThreadedJob):
    """Each step lowers every weight by one. Its held-out loss is its first weight."""

    def __init__(self, model: nn.Module | None = None, step_s: float = 0.0) -> None:
        self.model = model or nn.Linear(7, 30)
        self.step_s = step_s
        self.may_step = threading.Event()
        self.may_step.set()
        super().__init__(self.model, self._lower, held_out=lambda: self.model.bias[:1])

    def _lower(self) -> None:
        self.may_step.wait(TIMEOUT_S)
        time.sleep(self.step_s)
        for each in self.model.parameters():
            each.sub_(1)


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name in ((job_side, "_BEAT_S"), (folder, "_SCAN_INTERVAL_S"), (rounds, "_POLL_S"), (rounds, "RETRY_S")):
        monkeypatch.setattr(module, name, 0.02)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[ScriptedNode]:
    with ScriptedNode(tmp_path, TENSORS, TRAINING, 16) as site:
        yield site


@pytest.fixture
def job(site: ScriptedNode, tmp_path: Path) -> Iterator[Counting]:
    """A job that has made its first update."""
    with (job := Counting()).on(tmp_path):
        assert a_round(site) == {2}
        yield job


def a_round(site: ScriptedNode, **fields: Any) -> set[float]:
    site.begin_round(**fields)
    return set(site.wait_for_update().tolist())


def warnings(site: ScriptedNode) -> str:
    return "\n".join(each.text for each in site.received if isinstance(each, Warned))


@pytest.mark.parametrize(("layout", "waits"), [("strided", True), ("contiguous", True), ("contiguous", False)])
def test_each_step_is_in_one_update_of_each_fragment(tmp_path: Path, layout: Any, waits: bool) -> None:
    training = Training(inner_steps=6, fragments=3, fragment_layout=layout, waits=waits)
    draws = np.random.default_rng(0)
    job = Counting(step_s=0.005)
    given_N = np.zeros(240)
    with ScriptedNode(tmp_path, TENSORS, training, 16) as site, job.on(tmp_path):
        for _ in range(11):  # past a held-out score
            site.begin_round()
            given_N += site.wait_for_update()
            made = [each for each in site.received if isinstance(each, UpdateMade)]
            assert made[-1].tokens == 10 * made[-1].steps
            assert made[-1].steps == 2 or not waits
            for there, _ in site.fragments.chunk_slices(site.fragments.of_round(site.round)):
                assert set(given_N[there]) == {sum(each.steps for each in made)}
                site.base_N[there] += draws.integers(-9, 9, 16)
    assert [each.round for each in site.received if isinstance(each, HeldOut)] == [0, 9]


def test_a_single_fragment_is_never_in_the_gateways_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_files, "MAX_JSON_BYTES", 2**16)  # the job is in this process too
    model = nn.ModuleList(nn.Linear(256, 256, bias=False) for _ in range(64))
    model = nn.ModuleDict({"layers": model})
    tensors = describe_tensors({name: tuple(each.shape) for name, each in model.named_parameters()})
    with ScriptedNode(tmp_path, tensors, TRAINING, 2**16) as site, ThreadedJob(model, list).on(tmp_path):
        site.callback(tracemalloc.stop)
        tracemalloc.start()
        for _ in range(2):
            site.begin_round()
            site.hear(UpdateMade)
        assert tracemalloc.get_traced_memory()[1] < site.base_N.nbytes / 4


def test_the_job_has_the_runs_warm_up_and_an_amended_rate(tmp_path: Path) -> None:
    training = replace(TRAINING, inner_lr=4.0, recipe=Recipe(warmup_steps=4))
    with ScriptedNode(tmp_path, TENSORS, training, 16) as site, (job := Counting()).on(tmp_path):
        for rate in (None, None, 0.5):
            a_round(site, inner_lr=rate)
    assert job.rates == [1, 2, 3, 4, 0.5, 0.5]


def test_a_rollback_sets_the_weights_and_resets_the_optimizer(site: ScriptedNode, job: Counting) -> None:
    job.optimizer.state[job.model.bias] = {"momentum_buffer": None}
    site.base_N[:], site.round = 7, 0
    assert a_round(site, keeps_steps=False, is_fresh=True) == {2}
    assert set(flatten_parameters(job.model)) == {5}
    assert not job.optimizer.state


def test_a_candidate_is_scored_and_the_weights_stay(site: ScriptedNode, job: Counting) -> None:
    site.tell(Score(1, site.table(site.base_N + 3)))
    assert site.hear(Scored) == Scored(1, 3.0, pieces=(3.0,))
    assert set(flatten_parameters(job.model)) == {-2}


def test_steps_made_while_disconnected_go_into_the_next_update(site: ScriptedNode, job: Counting) -> None:
    site.tell(GoOn())
    wait_for("more steps", lambda: len(job.rates) > 4)
    assert a_round(site) == {site.received[-1].steps}
    assert site.received[-1].steps > 2


def test_timed_round_ends_when_due_or_on_request(site: ScriptedNode, job: Counting) -> None:
    assert a_round(site, seconds=0.05) == {site.received[-1].steps}
    site.begin_round(seconds=3600.0)
    site.tell(Finish(site.round))
    assert set(site.wait_for_update()) == {site.received[-1].steps}


def test_without_a_job_the_node_gets_all_its_answers(site: ScriptedNode) -> None:
    site.begin_round()
    assert site.hear(Idle).is_idle
    site.tell(Release())
    site.hear(Released)
    site.tell(Score(1, site.table(site.base_N)))
    assert site.hear(Scored).loss is None
    assert a_round(site, seconds=0.0) == {0}
    assert site.received[-1].tokens == 0


def test_nan_discards_the_steps_and_the_optimizer_state(site: ScriptedNode, job: Counting) -> None:
    job.model.weight.data[3, 3], job.optimizer.state[job.model.bias] = torch.nan, {}
    assert a_round(site) == {2}
    assert len(job.rates) == 6
    assert not job.optimizer.state
    assert "its weight has a NaN" in warnings(site)


@pytest.mark.parametrize(
    ("module", "name"), [(weights, "write_rows"), (job_side, "encode_boxes"), (os, "fsync"), (weights, "write_all")]
)
def test_a_full_disk_is_named_and_waited_out(site: ScriptedNode, job: Counting, module: Any, name: str) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    site.base_N += 5
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, name, fail)
        site.begin_round()
        assert "No space left" in site.hear(Warned | UpdateMade).text
    assert set(site.wait_for_update()) == {2}
    assert set(flatten_parameters(job.model)) == {3}


def test_late_files_are_awaited_up_to_a_limit(
    site: ScriptedNode, job: Counting, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = shared_files.write_atomically
    delays_s = [0.1, None, 0.0]

    def late(path: Path, content: bytes) -> int:
        if path.suffix != ".safetensors" or (delay_s := delays_s.pop(0)) == 0.0:
            return write(path, content)
        write(path, content[:-4])
        if delay_s is not None:
            threading.Timer(delay_s, write, (path, content)).start()
        return len(content)

    monkeypatch.setattr(shared_files, "write_atomically", late)
    assert a_round(site) == {2}
    assert not warnings(site)
    monkeypatch.setattr(folder, "LATE_FILES_S", 0.1)
    assert a_round(site) == {2}
    assert "has not shown its files" in warnings(site)


def test_a_slow_file_system_costs_no_step(site: ScriptedNode, job: Counting, monkeypatch: pytest.MonkeyPatch) -> None:
    write = shared_files.write_atomically
    monkeypatch.setattr(folder, "SILENT_AFTER_S", 0.02)
    monkeypatch.setattr(shared_files, "write_atomically", lambda path, content: time.sleep(0.1) or write(path, content))
    assert a_round(site) == {2}
    assert len(job.rates) == 4
    assert not warnings(site)


def test_the_heartbeat_tells_a_slow_job_from_a_dead_one(
    site: ScriptedNode, job: Counting, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        beaten = folder._read_heartbeat
        skipped_s = [0.0]

        def after_ten_seconds(*arguments: Any) -> bool:
            skipped_s[0] += 10 * (has_beaten := beaten(*arguments))
            return has_beaten

        patch.setattr(folder, "_read_heartbeat", after_ten_seconds)
        monkeypatch.setattr(folder, "process_s", lambda: process_s() + skipped_s[0])
        job.may_step.clear()
        site.begin_round()
        wait_for("a long step", lambda: skipped_s[0] > 3 * folder.DEAD_AFTER_S)
        job.may_step.set()
        assert set(site.wait_for_update()) == {2}
        assert "heartbeat" not in warnings(site)
        patch.setattr(folder, "DEAD_AFTER_S", 10.1)
        patch.setattr(job_side._Heartbeat, "publish", lambda self: None)
        assert "has no heartbeat" in site.hear(Warned).text
    assert a_round(site) == {2}, "a suspended job comes back"


def test_one_folder_has_one_job_and_one_gateway(site: ScriptedNode, job: Counting, tmp_path: Path) -> None:
    with (second := Counting()).on(tmp_path):
        wait_for("a refusal", lambda: bool(second.error or job.error))
        assert "uses this folder" in second.error + job.error
        assert a_round(site) == {2}
    with pytest.raises(UsageError, match="another gateway uses"):
        folder.SharedFolder(tmp_path, "", time.sleep, print)


def test_a_job_outlives_its_gateway(tmp_path: Path) -> None:
    with (job := Counting()).on(tmp_path):
        for value in (10, 20):
            with ScriptedNode(tmp_path, TENSORS, TRAINING, 16) as site:
                site.base_N[:] = value
                assert a_round(site) == {2}
                assert set(flatten_parameters(job.model)) == {value - 2}


def test_job_receives_the_data_position_of_the_last_update(tmp_path: Path) -> None:
    for end in (2, 4):
        with ScriptedNode(tmp_path, TENSORS, TRAINING, 16) as site, (job := Counting()).on(tmp_path):
            a_round(site)
            (path,) = tmp_path.glob("position-*.json")
            assert json.loads(path.read_text()) == [job.position] == [end]
    path.write_text("[4")
    with ScriptedNode(tmp_path, TENSORS, TRAINING, 16) as site, Counting().on(tmp_path):
        site.begin_round()
        assert f"{path} cannot be read" in site.hear(Warned | UpdateMade).text


def test_a_waiting_job_does_not_serve_another_run(site: ScriptedNode, job: Counting, tmp_path: Path) -> None:
    site.close()
    with ScriptedNode(tmp_path, TENSORS, Training(inner_steps=3), 16) as other:
        other.begin_round()
        assert "started for another run" in other.hear(Warned | UpdateMade).text
    assert len(job.rates) == 2


def test_a_job_that_hangs_is_replaced(
    monkeypatch: pytest.MonkeyPatch, site: ScriptedNode, job: Counting, tmp_path: Path
) -> None:
    job.may_step.clear()
    site.begin_round()
    wait_for("a step", lambda: len(job.rates) == 3)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(folder, "SLOW_AFTER_S", 0.1)
        site.begin_round()
        assert "has not answered" in site.hear(Warned).text
        assert site.hear(Idle).is_idle
    with Counting().on(tmp_path):
        assert set(site.wait_for_update()) == {2}
    monkeypatch.setattr(shared_files, "LATE_FILES_S", 0.0)  # the files of its last order are gone
    job.may_step.set()


def test_a_job_that_hangs_while_no_order_waits_is_replaced(
    monkeypatch: pytest.MonkeyPatch, site: ScriptedNode, job: Counting, tmp_path: Path
) -> None:
    job.may_step.clear()
    site.begin_round()
    wait_for("a step", lambda: len(job.rates) == 3)
    monkeypatch.setattr(folder, "LONGEST_STEP_S", 1.0)
    assert "step is overdue" in site.hear(Warned).text
    assert site.hear(Idle).is_idle
    with Counting().on(tmp_path):
        assert set(site.wait_for_update()) == {2}
    job.may_step.set()


@pytest.mark.parametrize("stops", [False, True])
def test_slow_load_survives_a_round_but_not_a_stop(site: ScriptedNode, tmp_path: Path, stops: bool) -> None:
    job = Counting()
    asked = threading.Event()
    may_end = threading.Event()
    job._engine.held_out = lambda: [asked.set() or may_end.wait(TIMEOUT_S)]
    with job.on(tmp_path):
        site.begin_round()
        assert asked.wait(TIMEOUT_S)
        site.tell(Release())
        site.hear(Released)
        site.base_N += 5
        if stops:
            site.tell(Stop(1, "", site.table(site.base_N)))
            site.thread.join(TIMEOUT_S / 2)
            assert not site.thread.is_alive()
            may_end.set()
            return
        site.begin_round(keeps_steps=False)
        may_end.set()
        assert set(site.wait_for_update()) == {2}
        assert set(flatten_parameters(job.model)) == {3}
    assert sum(isinstance(each, HeldOut) for each in site.received) == 1, "it has loaded only once"


def test_incompatible_jobs_are_refused_and_the_next_one_is_accepted(site: ScriptedNode, tmp_path: Path) -> None:
    site.begin_round()
    for model, cause in ((nn.Linear(8, 30), "has the shape"), (nn.Linear(7, 30).bfloat16(), "master weights")):
        with (job := Counting(model)).on(tmp_path) as thread:
            assert cause in site.hear(Warned | UpdateMade).text
            thread.join(TIMEOUT_S)
        assert cause in job.error
    with Counting().on(tmp_path):
        assert set(site.wait_for_update()) == {2}


def test_buffers_are_encoded_into_the_parameter_vector(tmp_path: Path) -> None:
    model = nn.BatchNorm1d(1)
    names = ("running_mean", "running_var", "bias", "weight")
    tensors = describe_tensors(dict.fromkeys(names, (1,)), num_batches_tracked=torch.tensor(5))
    with (
        ScriptedNode(tmp_path, tensors, TRAINING, 16) as site,
        ThreadedJob(model, lambda: model.running_var.add_(2.5)).on(tmp_path),
    ):
        site.base_N[1] = 2 / 16
        site.begin_round()
        assert site.wait_for_update().tolist() == [0, (2 - 3) / 16, 0, 0]
        assert (model.running_var, model.num_batches_tracked) == (9, 5)


@pytest.mark.parametrize("rounds_gone", [0, 2])
def test_buffer_changes_of_a_sent_update_are_not_sent_again(tmp_path: Path, rounds_gone: int) -> None:
    model = nn.BatchNorm1d(16)
    training = Training(inner_steps=2, fragments=2, fragment_layout="contiguous")
    tensors = describe_tensors(dict.fromkeys(("running_mean", "running_var", "bias", "weight"), (16,)))
    means = [torch.tensor(mean) for mean in (0.0, 64.0)]
    with (
        ScriptedNode(tmp_path, tensors, training, 16) as site,
        ThreadedJob(model, lambda: model.running_mean.lerp_(means.pop(), 0.5)).on(tmp_path),
    ):
        assert a_round(site) == {0, -2}
        site.round = rounds_gone
        assert a_round(site) == {0}


@pytest.mark.parametrize("is_reordered", [False, True])
@pytest.mark.parametrize("precision", ["float32", "bfloat16"])
def test_another_row_order_is_refused_even_in_an_untrained_model(
    tmp_path: Path, precision: str, is_reordered: bool
) -> None:
    model = build(config := json.dumps(TINY_MODEL))
    with weightless():
        made = build(config)
    attention = model.model.layers[0].self_attn
    for each in (attention.q_proj, attention.k_proj) if is_reordered else ():
        each.register_forward_hook(lambda _, __, out: out.unflatten(-1, (2, 8, 2)).transpose(-1, -2).flatten(-3))

    def losses(row: torch.Tensor) -> torch.Tensor:
        with torch.autocast("cpu", enabled=precision == "bfloat16"):
            logits = model(row[None, :-1]).logits[0]
        return nn.functional.cross_entropy(logits.float(), row[1:], reduction="none")

    with ScriptedNode(tmp_path, CheckpointTensors.of_model(made), TRAINING, 1024, Probe(made, 32)) as site:
        site.base_N[:] = flatten_parameters(model)
        with ThreadedJob(model, list, token_losses=losses, precision=precision).on(tmp_path):
            site.begin_round()
            site.hear(Warned | UpdateMade)
    assert ("computes another model" in warnings(site)) == is_reordered
    assert is_reordered or np.array_equal(flatten_parameters(model), site.base_N)
