"""A peer chooses the fastest memory mode that fits, and puts into files only what does not fit beside its trainer.

The *memory modes* of a trainer are, from the fastest to the smallest: "float32"; "lean", with weights and optimizer
states in fewer bits; and "streamed", which keeps them in the host's memory and sends one layer at a time to the GPU.
The node holds several vectors of the model's size as well. Its *placement* says which of them are in files.

All of this is predicted, for hypothetical machines. A `gpu_gb` of 0 means that the CPU trains.
"""

import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from peers.founding import summary
from peers.founding.default_model import planned_llama_runs
from peers.machine import wear
from peers.machine.accelerator import cpu
from peers.machine.comparison import Fit
from peers.machine.daily import PeerInRun
from peers.machine.fit import check_fit, hypothetical_peer, largest_by_memory_mode
from peers.machine.memory_plan import choose_memory_mode, is_sharded
from peers.machine.needs import needs_of
from peers.machine.peer_role import RunPeers
from peers.machine.resources import measure_resources
from peers.machine.spare_memory import fallback_memory_modes
from peers.machine.trainer_memory import TrainerSetup
from swarm import events
from swarm.charter.manifest import Charter
from swarm.errors import DeviceError, UsageError
from swarm.node.lifecycle import cgroup, session
from swarm.node.lifecycle.cgroup import vector_budget_bytes
from swarm.node.lifecycle.config import NodeConfig
from swarm.storage.placement import IN_FILES, IN_MEMORY, PLACEMENTS
from tests.lab.sizes.cases import CASES, Case
from tests.unit.peers.machine.charters import change_training, large_charter

GB = 10**9


def charter_for(model_name: str) -> Charter:
    """Return the charter of a run that trains a model of this shape. The case's machine plays no part in it."""
    return Case(like=model_name, gpu_gb=0, memory_gb=0, memory_mode="lean").charter


RUN_1B = charter_for("a plain 1.0 B")
RUN_3B = charter_for("Llama-3.2-3B")
RUN_7B = charter_for("Llama-2-7B")
GAMING_PC_CASES = [case for case in CASES if case.like != "Llama-3.1-8B"]
"""Open models, each with a PC and a memory mode. The largest is left out, as it is not promised to fit."""


@pytest.mark.parametrize("case", GAMING_PC_CASES, ids=str)
def test_open_models_fit_on_gaming_pcs(case: Case) -> None:
    assert case.planned.fit(case.charter) is not Fit.TOO_SMALL
    assert choose_memory_mode(case.charter, case.planned.setup) == case.memory_mode


@pytest.mark.parametrize(
    ("gpu_gb", "memory_gb", "memory_mode", "uses_files"),
    [
        (32, 32, "float32", False),
        (24, 32, "lean", False),  # float32 would have to compute activations twice
        (12, 32, "lean", False),
        (12, 8, "lean", True),
        (6, 32, "streamed", False),
        (0, 64, "float32", False),
        (0, 30, "lean", False),  # float32 would fit only with files, which wear the disk
        (0, 10, "lean", True),
    ],
)
def test_fastest_memory_mode_that_fits_is_chosen(
    gpu_gb: int, memory_gb: int, memory_mode: str, uses_files: bool
) -> None:
    pc = hypothetical_peer(gpu_gb, memory_gb)

    needs = pc.needs(RUN_1B)

    assert needs.memory_mode == memory_mode
    assert (needs.placement != IN_MEMORY) == uses_files
    assert pc.fit(RUN_1B) is not Fit.TOO_SMALL


@pytest.mark.parametrize(
    ("gpu_gb", "memory_mode", "shards"),
    [(32, "float32", False), (12, "float32", True), (9.5, "lean", False), (6, "streamed", False)],
)
def test_ever_smaller_cards_replicate_then_shard_then_go_lean_then_stream(
    gpu_gb: float, memory_mode: str, shards: bool
) -> None:
    two_cards = replace(hypothetical_peer(gpu_gb, memory_gb=128).setup, devices=2)

    assert choose_memory_mode(RUN_1B, two_cards) == memory_mode
    assert is_sharded(RUN_1B, two_cards) == shards


def test_vectors_go_to_files_one_after_another_and_the_disk_counts_them() -> None:
    # The host's memory shrinks from 16.0 GB to 3.6 GB, and every placement appears in its turn.
    sizes_gb = [tenths / 10 for tenths in range(160, 35, -1)]
    needs_by_size = [hypothetical_peer(gpu_gb=12, memory_gb=size_gb).needs(RUN_1B) for size_gb in sizes_gb]
    placements_in_order = tuple(dict.fromkeys(needs.placement for needs in needs_by_size))
    assert placements_in_order == PLACEMENTS

    # The largest machine writes no vectors. The smallest needs over six more bytes of disk for each parameter.
    largest = needs_by_size[0]
    smallest = needs_by_size[-1]
    assert not largest.round_written_bytes
    assert (smallest.disk_bytes - largest.disk_bytes) / largest.parameters > 6


def test_stated_memory_for_doing_without_files_is_just_enough() -> None:
    stated_bytes = hypothetical_peer(gpu_gb=12, memory_gb=3.6).needs(RUN_1B).without_files_bytes
    enough = TrainerSetup(on_accelerator=True, memory_mode="lean", memory_bytes=stated_bytes)
    slightly_less = replace(enough, memory_bytes=stated_bytes - 10)

    assert needs_of(RUN_1B, enough).placement == IN_MEMORY
    assert needs_of(RUN_1B, slightly_less).placement != IN_MEMORY


@pytest.mark.parametrize("charter", [RUN_1B, RUN_7B], ids=["1B", "7B"])
def test_a_small_server_keeps_a_large_model(charter: Charter) -> None:
    needs = needs_of(charter, TrainerSetup(has_trainer=False, memory_bytes=2 * GB))

    assert needs.memory_bytes < 2 * GB
    assert needs.placement.state == "files"
    assert needs.memory_mode is None


def test_daily_writes_include_file_backed_vectors() -> None:
    with_files = hypothetical_peer(gpu_gb=16, memory_gb=64)
    without_files = hypothetical_peer(gpu_gb=16, memory_gb=256)
    round_s = RUN_7B.training.round_seconds

    def daily_written_bytes(setup: TrainerSetup) -> int:
        run_peers = RunPeers(trainers=8, auxiliary=1, dialable=2)
        peer = PeerInRun(charter=RUN_7B, run_peers=run_peers, is_dialable=False, setup=setup)
        return peer.daily(round_s).written_bytes

    extra_bytes = daily_written_bytes(with_files.setup) - daily_written_bytes(without_files.setup)

    assert extra_bytes == pytest.approx(wear.file_bytes_per_day(with_files.needs(RUN_7B), round_s))
    assert wear.is_heavy(with_files.needs(RUN_7B), round_s)
    assert not wear.is_heavy(without_files.needs(RUN_7B), round_s)


def test_fallback_memory_modes_need_enough_host_memory() -> None:
    """A trainer falls back to a smaller mode if it runs out of GPU memory after all."""
    large_host = hypothetical_peer(gpu_gb=32, memory_gb=32)
    # This host holds the node's vectors, which stay in memory, but not a streamed model beside them.
    small_host = hypothetical_peer(gpu_gb=32, memory_gb=20.3)

    assert fallback_memory_modes(RUN_1B, large_host.setup) == ("lean", "streamed")
    assert fallback_memory_modes(RUN_1B, small_host.setup) == ("lean",)


def test_memory_mode_that_the_user_has_chosen_has_no_fallback() -> None:
    pc = hypothetical_peer(gpu_gb=32, memory_gb=32).with_memory_mode("float32")

    assert fallback_memory_modes(RUN_1B, pc.setup) == ()


def test_gradient_averaging_and_private_training_stay_in_float32() -> None:
    small_gpu = hypothetical_peer(gpu_gb=8, memory_gb=64).setup

    assert choose_memory_mode(change_training(RUN_1B, mode="gradient"), small_gpu) == "float32"
    assert choose_memory_mode(RUN_1B, replace(small_gpu, is_private=True)) == "float32"


def test_users_own_trainer_has_no_memory_mode() -> None:
    setup = replace(hypothetical_peer(gpu_gb=8, memory_gb=64).setup, own_trainer=True)

    assert needs_of(RUN_1B, setup).memory_mode is None


def test_impossible_memory_mode_or_limit_is_refused_with_a_remedy() -> None:
    charter = large_charter()
    small_gpu = hypothetical_peer(gpu_gb=12, memory_gb=64)
    no_gpu = hypothetical_peer(gpu_gb=0, memory_gb=64)
    private_no_gpu = replace(no_gpu, setup=replace(no_gpu.setup, is_private=True))

    with pytest.raises(DeviceError, match="it fits in lean mode: leave out --memory-mode"):
        check_fit(charter, small_gpu.with_memory_mode("float32"))
    with pytest.raises(UsageError, match="the CPU trains here"):
        check_fit(charter, no_gpu.with_memory_mode("streamed"))
    with pytest.raises(UsageError, match="differential privacy"):
        check_fit(charter, private_no_gpu.with_memory_mode("lean"))
    with pytest.raises(UsageError, match="differential privacy trains all weights in fp32"):
        check_fit(charter, replace(no_gpu, setup=replace(private_no_gpu.setup, precision="bf16")))
    with pytest.raises(DeviceError, match=r"--memory-gb allows 7\.0 GB: raise --memory-gb"):
        check_fit(charter, hypothetical_peer(gpu_gb=0, memory_gb=7))


def fake_memory(monkeypatch: pytest.MonkeyPatch, container_left_bytes: int | None) -> None:
    """Give this machine 8 GB of available memory, out of 16 GB, and 4 GB of free swap."""
    memory = cgroup.Memory(available_bytes=8 * GB, total_bytes=16 * GB, left_bytes=container_left_bytes)
    monkeypatch.setattr(cgroup, "memory", lambda: memory)
    monkeypatch.setattr("psutil.swap_memory", lambda: SimpleNamespace(free=4 * GB))


@pytest.mark.parametrize("user_limit_bytes", [None, 99 * GB], ids=["no limit", "limit above the machine's memory"])
def test_swap_counts_as_memory_but_holds_no_vectors(
    user_limit_bytes: int | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_memory(monkeypatch, container_left_bytes=None)

    resources = measure_resources(tmp_path, cpu(), user_limit_bytes)

    assert resources.memory_bytes == 8 * GB + 4 * GB
    assert resources.planned_bytes == 8 * GB
    assert not resources.is_cgroup_limit
    assert not resources.is_user_limit


@pytest.mark.parametrize(
    ("user_limit_bytes", "expected_bytes", "tightest"), [(5 * GB, 3 * GB, "container"), (2 * GB, 2 * GB, "user")]
)
def test_the_tightest_memory_limit_decides(
    user_limit_bytes: int, expected_bytes: int, tightest: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_memory(monkeypatch, container_left_bytes=3 * GB)

    resources = measure_resources(tmp_path, cpu(), user_limit_bytes)

    assert resources.memory_bytes == expected_bytes
    assert resources.planned_bytes == expected_bytes
    assert resources.is_cgroup_limit == (tightest == "container")
    assert resources.is_user_limit == (tightest == "user")


def test_node_of_a_custom_loop_takes_half_of_the_free_memory_by_default(monkeypatch: pytest.MonkeyPatch) -> None:
    fake_memory(monkeypatch, container_left_bytes=3 * GB)

    assert vector_budget_bytes(memory_gb=None) == 3 * GB / 2


def test_node_of_a_custom_loop_places_its_vectors_once_it_has_the_charter() -> None:
    reported: list[events.AnyEvent] = []
    large_node = NodeConfig(join=(), state="", vectors_bytes=vector_budget_bytes(memory_gb=16))
    small_node = NodeConfig(join=(), state="", vectors_bytes=vector_budget_bytes(memory_gb=0))

    assert session.with_placement(large_node, RUN_1B, reported.append).placement == IN_MEMORY
    assert not reported

    assert session.with_placement(small_node, RUN_1B, reported.append).placement == IN_FILES
    assert "memory_gb=" in str(reported)


def test_memory_budget_that_is_no_number_is_refused() -> None:
    with pytest.raises(UsageError, match="memory_gb=nan"):
        vector_budget_bytes(memory_gb=float("nan"))


def test_the_largest_model_of_a_memory_mode_is_the_last_that_fits_without_wearing_the_disk() -> None:
    runs_by_size = planned_llama_runs()
    pc = hypothetical_peer(gpu_gb=16, memory_gb=64)

    largest_runs = largest_by_memory_mode(runs_by_size, pc)

    assert list(largest_runs) == ["float32", "lean", "streamed"]
    for memory_mode, run in largest_runs.items():
        assert run is not None
        next_larger_run = runs_by_size[runs_by_size.index(run) + 1]
        pc_in_mode = pc.with_memory_mode(memory_mode)
        assert pc_in_mode.fit(run) is not Fit.TOO_SMALL
        assert not pc_in_mode.wears_disk(run)
        assert pc_in_mode.fit(next_larger_run) is Fit.TOO_SMALL or pc_in_mode.wears_disk(next_larger_run)


def test_cpu_has_no_streamed_model_and_a_tiny_gpu_none_at_all() -> None:
    runs = planned_llama_runs()

    assert "streamed" not in largest_by_memory_mode(runs, hypothetical_peer(gpu_gb=0, memory_gb=64))
    assert not any(largest_by_memory_mode(runs, hypothetical_peer(gpu_gb=0.5, memory_gb=64)).values())


def test_a_founder_reads_which_cards_train_the_model() -> None:
    float32_line, lean_line, streamed_line = summary.format_memory_modes(RUN_7B, gpu_gb=16)

    assert "float32 mode" in float32_line
    assert "lean mode" in lean_line
    assert "with vectors in files" in streamed_line
    assert len(summary.format_memory_modes(RUN_1B, gpu_gb=24)) == 1


def test_a_founder_is_warned_about_models_that_strain_small_pcs() -> None:
    assert not summary.small_pc_warnings(RUN_1B, gpu_gb=12)
    assert "of writes a day" in summary.small_pc_warnings(RUN_3B, gpu_gb=12)[0]
    assert "too much" in summary.small_pc_warnings(RUN_7B, gpu_gb=12)[0]


def gemma_run(**text_config: int) -> Charter:
    """Return `RUN_1B` as a Gemma 4 with these additional settings."""
    config = {"model_type": "gemma4", "text_config": json.loads(RUN_1B.model.config_json) | text_config}
    return msgspec.structs.replace(RUN_1B, model=msgspec.structs.replace(RUN_1B.model, config_json=json.dumps(config)))


@pytest.mark.parametrize("setting", ["hidden_size_per_layer_input", "num_kv_shared_layers"])
def test_model_with_non_sequential_layers_cannot_be_streamed(setting: str) -> None:
    """With either setting, a layer takes more than the previous layer's output."""
    sequential = gemma_run(**{setting: 0})
    non_sequential = gemma_run(**{setting: 8})
    must_stream = hypothetical_peer(gpu_gb=6, memory_gb=32)

    assert must_stream.fit(sequential) is Fit.GOOD
    assert must_stream.fit(non_sequential) is Fit.TOO_SMALL
    assert fallback_memory_modes(non_sequential, hypothetical_peer(gpu_gb=32, memory_gb=32).setup) == ("lean",)

    with pytest.raises(UsageError, match="layers of this model take more"):
        check_fit(non_sequential, must_stream.with_memory_mode("streamed"))
