"""Small cards, Macs, and Radeons beside a processor's own graphics."""

import json
import os
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from peers.founding.default_model import Shape, llama_config, planned_run
from peers.machine import drivers
from peers.machine.comparison import Fit
from peers.machine.device import is_out_of_memory
from peers.machine.discovery import find
from peers.machine.fit import hypothetical_peer
from peers.machine.memory_plan import available_memory_modes, choose_memory_mode
from peers.machine.resources import spare_cores
from peers.machine.sandboxed import SandboxResult
from peers.machine.spare_memory import headroom_bytes
from peers.machine.trainer_memory import DRIVER_BYTES

GB = 10**9
WORDS = 32_768
SHAPE = Shape(1280, 3456, 24)
RUN = planned_run(json.dumps(llama_config(SHAPE, 2048) | {"vocab_size": WORDS}), SHAPE.parameters(WORDS), "muon")
RX_7900 = (192, 110000)
RX_6700 = (80, 100301)
OF_RYZEN = (4, 100306)
RADEON_780M = (24, 110003)


@pytest.mark.parametrize(
    ("gpu_gb", "free_gb", "memory_mode"), [(8.2, 0, "lean"), (12.5, 11, "lean"), (17, 16, "float32"), (17, 10, "lean")]
)
def test_float32_is_taken_only_without_checkpointing(gpu_gb: float, free_gb: int, memory_mode: str) -> None:
    assert (
        choose_memory_mode(RUN, replace(hypothetical_peer(gpu_gb, 32).setup, device_free_bytes=free_gb * GB))
        == memory_mode
    )


def test_headroom_applies_to_shared_cards_and_never_prevents_a_step() -> None:
    large = hypothetical_peer(24, 32)
    small = hypothetical_peer(5, 32)
    assert headroom_bytes(RUN, large.setup) == 0
    assert headroom_bytes(RUN, replace(large.setup, is_shared=True)) == 2.4 * GB
    assert headroom_bytes(RUN, replace(small.setup, is_shared=True)) < 5 * GB - small.needs(RUN).accelerator_bytes


def test_unified_memory_of_a_mac_counts_once() -> None:
    pc = hypothetical_peer(12.7, 12.9)
    mac = replace(pc, setup=replace(pc.setup, found_kind="mps"))
    assert pc.with_memory_mode("float32").fit(RUN) is Fit.GOOD
    assert mac.with_memory_mode("float32").fit(RUN) is not Fit.GOOD
    needs = mac.needs(RUN)
    assert needs.memory_mode == "lean"
    assert "streamed" not in available_memory_modes(RUN, mac.setup)
    assert needs.accelerator_bytes > pc.needs(RUN).accelerator_bytes, "attention keeps its scores"
    host_bytes = needs.memory_bytes - (needs.accelerator_bytes - DRIVER_BYTES)
    torch_bytes = 12.7 * GB - headroom_bytes(RUN, mac.setup)
    assert needs.accelerator_bytes <= torch_bytes <= 12.9 * GB - host_bytes + DRIVER_BYTES


def _start(root: Path, chips: list[tuple[int, int]], environment: dict[str, str]) -> tuple[str | None, str]:
    """Returns the devices that the probe sees, and the remedy if torch has no kernels for them."""
    (root / "dev/kfd").mkdir(parents=True)
    for number, (simds, version) in enumerate([(0, 0), *chips]):
        (node := root / f"sys/class/kfd/kfd/topology/nodes/{number}").mkdir(parents=True)
        (node / "properties").write_text(f"cpu_cores_count 0\nsimd_count {simds}\ngfx_target_version {version}\n")
    seen: list[str | None] = []

    def attempt(_: str) -> SandboxResult:
        seen.append(os.environ.get("ROCR_VISIBLE_DEVICES"))
        return SandboxResult(1, "confined", "", "", "RuntimeError: HIP error: invalid device function")

    with patch.dict(os.environ, environment, clear=True), pytest.raises(drivers.AcceleratorError) as refusal:
        find(root=root, built_for={"ROCm"}, attempt=attempt)
    return seen[0], refusal.value.remedy


@pytest.mark.parametrize(
    ("chips", "visible"),
    [([RX_7900, OF_RYZEN], "0"), ([RADEON_780M, RX_7900, RX_6700], "1,2"), ([RADEON_780M], None), ([], None)],
)
def test_integrated_graphics_are_hidden_beside_a_card(chips: list, visible: str | None, tmp_path: Path) -> None:
    assert _start(tmp_path, chips, {})[0] == visible


def test_visible_devices_are_kept_and_an_unsupported_radeon_gets_a_remedy(tmp_path: Path) -> None:
    visible, remedy = _start(tmp_path, [RADEON_780M, RX_6700], {"HIP_VISIBLE_DEVICES": "1"})
    assert visible is None
    assert "HSA_OVERRIDE_GFX_VERSION=10.3.0" in remedy
    assert "groups" not in remedy


@pytest.mark.parametrize(
    "text",
    [
        "CUDA error: CUBLAS_STATUS_NOT_INITIALIZED when calling `cublasCreate(handle)`",
        "CUDA driver error: out of memory",
        "Triton Error [CUDA]: out of memory",
        "cuDNN error: CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED",
        "UR_RESULT_ERROR_OUT_OF_DEVICE_MEMORY",
        'NVML_SUCCESS == r INTERNAL ASSERT FAILED at "/pytorch/c10/cuda/CUDACachingAllocator.cpp":1154',  # MIG
    ],
)
def test_out_of_memory_errors_are_recognised(text: str) -> None:
    assert is_out_of_memory(RuntimeError(text))


def test_other_allocator_assertions_are_not_out_of_memory() -> None:
    assert not is_out_of_memory(RuntimeError('!block->allocated INTERNAL ASSERT FAILED at "CUDACachingAllocator.cpp"'))


@pytest.mark.parametrize(("allowed", "quota", "threads"), [(16, "max", 7), (4, "max", 3), (16, "300", 2), (1, "50", 1)])
def test_one_core_stays_free(allowed: int, quota: str, threads: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    monkeypatch.setattr("psutil.cpu_count", lambda logical: 8)
    monkeypatch.setattr("os.sched_getaffinity", lambda _: range(allowed))
    with patch.object(Path, "read_text", return_value=f"{quota} 100"):
        assert spare_cores() == threads
