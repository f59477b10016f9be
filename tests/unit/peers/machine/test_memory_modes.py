"""A peer chooses the fastest mode that fits, and puts into files only what does not fit beside its trainer."""

import json
from dataclasses import replace
from pathlib import Path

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
from tests.unit.peers.machine.charters import large_charter, write_signed_charter

GB = 10**9
BILLION, THREE, SEVEN = (Case(like, 0, 0, "lean").charter for like in ("a plain 1.0 B", "Llama-3.2-3B", "Llama-2-7B"))


@pytest.mark.parametrize("case", [each for each in CASES if each.like != "Llama-3.1-8B"], ids=str)
def test_open_models_fit_on_gaming_pcs(case: Case) -> None:
    assert case.planned.fit(case.charter) is not Fit.TOO_SMALL
    assert choose_memory_mode(case.charter, case.planned.setup) == case.memory_mode


@pytest.mark.parametrize(
    ("gpu_gb", "memory_gb", "memory_mode", "has_files"),
    [
        (32, 32, "float32", False),
        (24, 32, "lean", False),  # float32 would compute activations twice
        (12, 32, "lean", False),
        (12, 8, "lean", True),
        (6, 32, "streamed", False),
        (0, 64, "float32", False),
        (0, 30, "lean", False),  # float32 would fit with files, which wear the disk
        (0, 10, "lean", True),
    ],
)
def test_fastest_memory_mode_that_fits_is_chosen(
    gpu_gb: int, memory_gb: int, memory_mode: str, has_files: bool
) -> None:
    pc = hypothetical_peer(gpu_gb, memory_gb)
    needs = pc.needs(BILLION)
    assert (needs.memory_mode, needs.placement != IN_MEMORY) == (memory_mode, has_files)
    assert pc.fit(BILLION) is not Fit.TOO_SMALL


def test_several_cards_replicate_then_shard_then_go_lean_then_stream() -> None:
    def way(gpu_gb: float) -> tuple[str, bool]:
        cards = replace(hypothetical_peer(gpu_gb, 128).setup, devices=2)
        return choose_memory_mode(BILLION, cards), is_sharded(BILLION, cards)

    ways = [way(gpu_gb) for gpu_gb in (32, 12, 9.5, 6)]
    assert ways == [("float32", False), ("float32", True), ("lean", False), ("streamed", False)]


def test_vectors_go_to_files_one_after_another_and_the_disk_counts_them() -> None:
    found = [hypothetical_peer(12, tenths / 10).needs(BILLION) for tenths in range(160, 35, -1)]
    assert tuple(dict.fromkeys(each.placement for each in found)) == PLACEMENTS
    roomy = found[0]
    tight = found[-1]
    assert tight.disk_bytes - roomy.disk_bytes > 6 * roomy.parameters
    assert not roomy.round_written_bytes
    enough = TrainerSetup(on_accelerator=True, memory_mode="lean", memory_bytes=tight.without_files_bytes)
    assert needs_of(BILLION, enough).placement == IN_MEMORY
    assert needs_of(BILLION, replace(enough, memory_bytes=enough.memory_bytes - 10)).placement != IN_MEMORY


def test_a_small_server_keeps_a_large_model() -> None:
    for charter in (BILLION, SEVEN):
        needs = needs_of(charter, TrainerSetup(has_trainer=False, memory_bytes=2 * GB))
        assert needs.memory_bytes < 2 * GB
        assert needs.placement.state == "files"
        assert needs.memory_mode is None


def test_daily_writes_include_file_backed_vectors() -> None:
    def a_day(memory_gb: int) -> int:
        setup = hypothetical_peer(16, memory_gb).setup
        run_peers = RunPeers(trainers=8, auxiliary=1, dialable=2)
        place = PeerInRun(charter=SEVEN, run_peers=run_peers, is_dialable=False, setup=setup)
        return place.daily(SEVEN.training.round_seconds).written_bytes

    needs = hypothetical_peer(16, 64).needs(SEVEN)
    round_s = SEVEN.training.round_seconds
    assert a_day(64) - a_day(256) == pytest.approx(wear.file_bytes_per_day(needs, round_s))
    assert wear.is_heavy(needs, round_s)
    assert not wear.is_heavy(hypothetical_peer(16, 256).needs(SEVEN), round_s)


def test_fallback_memory_modes_need_enough_host_memory() -> None:
    assert fallback_memory_modes(BILLION, hypothetical_peer(32, 32).setup) == ("lean", "streamed")
    assert fallback_memory_modes(BILLION, hypothetical_peer(32, 20.3).setup) == ("lean",), (
        "the node's vectors stay in memory"
    )
    assert fallback_memory_modes(BILLION, hypothetical_peer(32, 32).with_memory_mode("float32").setup) == ()


def test_other_trainers_stay_in_float32() -> None:
    small = hypothetical_peer(8, 64).setup
    summed = msgspec.structs.replace(BILLION, training=msgspec.structs.replace(BILLION.training, mode="gradient"))
    assert (
        choose_memory_mode(summed, small) == choose_memory_mode(BILLION, replace(small, is_private=True)) == "float32"
    )
    assert needs_of(BILLION, replace(small, own_trainer=True)).memory_mode is None


def test_impossible_memory_mode_or_limit_is_refused_with_a_remedy(tmp_path: Path) -> None:
    path = write_signed_charter(tmp_path, large_charter())
    with pytest.raises(DeviceError, match="it fits in lean mode: leave out --memory-mode"):
        check_fit(path, hypothetical_peer(12, 64).with_memory_mode("float32"))
    with pytest.raises(UsageError, match="the CPU trains here"):
        check_fit(path, hypothetical_peer(0, 64).with_memory_mode("streamed"))
    pc = hypothetical_peer(0, 64).with_memory_mode("lean")
    with pytest.raises(UsageError, match="differential privacy"):
        check_fit(path, replace(pc, setup=replace(pc.setup, is_private=True)))
    with pytest.raises(DeviceError, match=r"--memory-gb allows 7\.0 GB: raise --memory-gb"):
        check_fit(path, hypothetical_peer(0, 7))


def test_the_tightest_limit_decides_and_swap_holds_no_vectors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def room(left_bytes: int | None, granted_bytes: int | None) -> tuple[int | None, int, bool, bool]:
        monkeypatch.setattr(cgroup, "memory", lambda: cgroup.Memory(8 * GB, 16 * GB, left_bytes))
        found = measure_resources(tmp_path, cpu(), granted_bytes)
        return found.memory_bytes, found.planned_bytes, found.is_cgroup_limit, found.is_user_limit

    monkeypatch.setattr("psutil.swap_memory", lambda: type("Swap", (), {"free": 4 * GB}))
    assert room(None, None) == room(None, 99 * GB) == (12 * GB, 8 * GB, False, False)
    assert room(3 * GB, 5 * GB) == (3 * GB, 3 * GB, True, False)
    assert room(3 * GB, 2 * GB) == (2 * GB, 2 * GB, False, True)
    assert vector_budget_bytes(None) == 1.5 * GB


def test_node_of_a_custom_loop_places_its_vectors_once_it_has_the_charter() -> None:
    messages: list[events.AnyEvent] = []
    roomy, tight = (NodeConfig(join=(), state="", vectors_bytes=vector_budget_bytes(gb)) for gb in (16, 0))
    assert session.with_placement(roomy, BILLION, messages.append).placement == IN_MEMORY
    assert not messages
    assert session.with_placement(tight, BILLION, messages.append).placement == IN_FILES
    assert "memory_gb=" in str(messages)
    with pytest.raises(UsageError, match="memory_gb=nan"):
        vector_budget_bytes(float("nan"))


def test_the_largest_model_of_a_memory_mode_is_the_last_that_fits() -> None:
    runs = planned_llama_runs()
    pc = hypothetical_peer(16, 64)
    found = largest_by_memory_mode(runs, pc)
    assert list(found) == ["float32", "lean", "streamed"]
    assert "streamed" not in largest_by_memory_mode(runs, hypothetical_peer(0, 64))
    for memory_mode, run in found.items():
        assert run is not None
        assert pc.with_memory_mode(memory_mode).fit(run) is not Fit.TOO_SMALL
        assert pc.with_memory_mode(memory_mode).fit(runs[runs.index(run) + 1]) is Fit.TOO_SMALL
    assert not any(largest_by_memory_mode(runs, hypothetical_peer(0.5, 64)).values())


def test_a_founder_reads_which_cards_train_the_model() -> None:
    float32, lean, streamed = summary.format_memory_modes(SEVEN, 16)
    assert "float32 mode" in float32
    assert "lean mode" in lean
    assert "with vectors in files" in streamed
    assert len(summary.format_memory_modes(BILLION, 24)) == 1
    assert not summary.small_pc_warnings(BILLION, 12)
    assert "of writes a day" in summary.small_pc_warnings(THREE, 12)[0]
    assert "too much" in summary.small_pc_warnings(SEVEN, 12)[0]


@pytest.mark.parametrize("field", ["hidden_size_per_layer_input", "num_kv_shared_layers"])
def test_model_with_non_sequential_layers_cannot_be_streamed(field: str, tmp_path: Path) -> None:
    def gemma(value: int) -> Charter:
        config_json = json.dumps(
            {"model_type": "gemma4", "text_config": json.loads(BILLION.model.config_json) | {field: value}}
        )
        return msgspec.structs.replace(BILLION, model=msgspec.structs.replace(BILLION.model, config_json=config_json))

    small = hypothetical_peer(6, 32)
    assert small.fit(gemma(0)) is Fit.GOOD
    assert small.fit(gemma(8)) is Fit.TOO_SMALL
    assert fallback_memory_modes(gemma(8), hypothetical_peer(32, 32).setup) == ("lean",)
    with pytest.raises(UsageError, match="layers of this model take more"):
        check_fit(
            write_signed_charter(tmp_path, msgspec.structs.replace(large_charter(), model=gemma(8).model)),
            small.with_memory_mode("streamed"),
        )
