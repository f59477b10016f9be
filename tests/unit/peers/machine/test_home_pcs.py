"""The peculiarities of volunteers' PCs: small or shared cards, Macs, Radeons beside a processor's graphics, few cores.

A *memory mode* says how a trainer holds the model: "float32" is the fastest, "lean" uses about half the memory, and
"streamed" keeps the weights outside the GPU. *Headroom* is GPU memory that the trainer leaves to other programs.
"""

import json
import os
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import pytest

from peers.founding.default_model import Llama, planned_run
from peers.machine import drivers
from peers.machine.comparison import Fit
from peers.machine.device import is_out_of_memory
from peers.machine.discovery import find
from peers.machine.fit import PlannedPeer, hypothetical_peer
from peers.machine.memory_plan import available_memory_modes, choose_memory_mode
from peers.machine.resources import spare_cores
from peers.machine.sandboxed import SandboxResult
from peers.machine.spare_memory import headroom_bytes
from peers.machine.trainer_memory import DRIVER_BYTES
from tests.unit.peers.machine.fake_machine import write_file

GB = 10**9
VOCABULARY = 32_768
SHAPE = Llama(width=1280, inner_width=3456, layers=24)
CONFIG_JSON = json.dumps(SHAPE.config(2048) | {"vocab_size": VOCABULARY})
RUN = planned_run(CONFIG_JSON, SHAPE.parameters(VOCABULARY), "muon")
"""The charter of a run that trains a Llama of about half a billion parameters."""


@pytest.mark.parametrize(
    ("gpu_gb", "free_gb", "memory_mode"), [(8.2, 0, "lean"), (12.5, 11, "lean"), (17, 16, "float32"), (17, 10, "lean")]
)
def test_float32_is_taken_only_without_checkpointing(gpu_gb: float, free_gb: int, memory_mode: str) -> None:
    """Where float32 would fit into the free memory only by computing activations twice, the lean mode is chosen."""
    setup = replace(hypothetical_peer(gpu_gb, memory_gb=32).setup, device_free_bytes=free_gb * GB)

    assert choose_memory_mode(RUN, setup) == memory_mode


def test_only_a_shared_card_keeps_a_tenth_as_headroom() -> None:
    setup = hypothetical_peer(gpu_gb=24, memory_gb=32).setup

    assert headroom_bytes(RUN, setup) == 0
    assert headroom_bytes(RUN, replace(setup, is_shared=True)) == 2.4 * GB


def test_headroom_never_prevents_a_step() -> None:
    pc = hypothetical_peer(gpu_gb=5, memory_gb=32)
    spare_bytes = 5 * GB - pc.needs(RUN).accelerator_bytes

    assert headroom_bytes(RUN, replace(pc.setup, is_shared=True)) < spare_bytes


def test_an_integrated_gpu_is_planned_with_the_hosts_memory() -> None:
    pc = hypothetical_peer(gpu_gb=64, memory_gb=64)
    spark = replace(pc, setup=replace(pc.setup, is_integrated=True))

    assert spark.needs(RUN).trainer_bytes > pc.needs(RUN).trainer_bytes + 0.8 * pc.needs(RUN).accelerator_bytes
    assert "streamed" not in available_memory_modes(RUN, spark.setup)


@pytest.mark.parametrize("changes", [{"precision": "fp32"}, {"has_bf16": False, "has_fp16": False}], ids=str)
def test_passes_in_float32_are_planned_with_their_larger_activations(changes: dict[str, Any]) -> None:
    pc = hypothetical_peer(gpu_gb=24, memory_gb=64)
    in_float32 = replace(pc, setup=replace(pc.setup, **changes))
    card_sizes_gb = [size / 2 for size in range(10, 80)]

    def cards_in_float32_mode(peer: PlannedPeer) -> int:
        setups = [replace(peer.setup, device_bytes=round(size * GB)) for size in card_sizes_gb]
        return sum(choose_memory_mode(RUN, setup) == "float32" for setup in setups)

    assert cards_in_float32_mode(in_float32) < cards_in_float32_mode(pc)


def test_unified_memory_of_a_mac_counts_once() -> None:
    """A Mac reports the same sizes as this PC, but they are two views of one memory."""
    gpu_gb = 12.7
    memory_gb = 12.9
    pc = hypothetical_peer(gpu_gb, memory_gb)
    mac = replace(pc, setup=replace(pc.setup, found_kind="mps"))

    assert pc.with_memory_mode("float32").fit(RUN) is Fit.GOOD
    assert mac.with_memory_mode("float32").fit(RUN) is not Fit.GOOD
    assert "streamed" not in available_memory_modes(RUN, mac.setup)

    needs = mac.needs(RUN)
    assert needs.memory_mode == "lean"
    assert needs.accelerator_bytes > pc.needs(RUN).accelerator_bytes, "a Mac's attention keeps its scores"

    # The headroom leaves torch enough for the GPU's tensors, and the rest of the peer enough beside them.
    gpu_tensor_bytes = needs.accelerator_bytes - DRIVER_BYTES
    host_bytes = needs.memory_bytes - gpu_tensor_bytes
    torch_limit_bytes = gpu_gb * GB - headroom_bytes(RUN, mac.setup)
    assert torch_limit_bytes >= needs.accelerator_bytes
    assert torch_limit_bytes <= memory_gb * GB - host_bytes + DRIVER_BYTES


class AmdChip(NamedTuple):
    """A processor or GPU, as AMD's driver lists it."""

    simd_count: int
    gfx_version: int


PROCESSOR = AmdChip(0, 0)
RX_7900_CARD = AmdChip(192, 110000)
RX_6700_CARD = AmdChip(80, 100301)
RYZEN_GRAPHICS = AmdChip(4, 100306)
RADEON_780M_GRAPHICS = AmdChip(24, 110003)


class AmdProbe(NamedTuple):
    visible_devices: str | None
    """The indices of the GPUs that Tapestry lets torch see, or None if it hides none."""
    remedy: str


def probe_amd_machine(root: Path, gpus: list[AmdChip], environment: dict[str, str]) -> AmdProbe:
    """Look for a GPU on a machine with these chips, where torch then finds that it has no kernels for them."""
    (root / "dev/kfd").mkdir(parents=True)
    for number, chip in enumerate([PROCESSOR, *gpus]):
        properties = f"cpu_cores_count 0\nsimd_count {chip.simd_count}\ngfx_target_version {chip.gfx_version}\n"
        write_file(root, f"sys/class/kfd/kfd/topology/nodes/{number}/properties", properties)
    visible_by_attempt: list[str | None] = []

    def attempt(_: str) -> SandboxResult:
        visible_by_attempt.append(os.environ.get("ROCR_VISIBLE_DEVICES"))
        errors = "RuntimeError: HIP error: invalid device function"
        return SandboxResult(code=1, isolation="confined", detail="", output="", errors=errors)

    with patch.dict(os.environ, environment, clear=True), pytest.raises(drivers.AcceleratorError) as raised:
        find(root=root, built_for={"ROCm"}, attempt=attempt)
    return AmdProbe(visible_by_attempt[0], raised.value.remedy)


@pytest.mark.parametrize(
    ("gpus", "visible_devices"),
    [
        ([RX_7900_CARD, RYZEN_GRAPHICS], "0"),
        ([RADEON_780M_GRAPHICS, RX_7900_CARD, RX_6700_CARD], "1,2"),
        ([RADEON_780M_GRAPHICS], None),
        ([], None),
    ],
)
def test_integrated_graphics_are_hidden_beside_a_card(
    gpus: list[AmdChip], visible_devices: str | None, tmp_path: Path
) -> None:
    assert probe_amd_machine(tmp_path, gpus, environment={}).visible_devices == visible_devices


def test_visible_devices_are_kept_and_an_unsupported_radeon_gets_a_remedy(tmp_path: Path) -> None:
    users_choice = {"HIP_VISIBLE_DEVICES": "1"}

    probe = probe_amd_machine(tmp_path, [RADEON_780M_GRAPHICS, RX_6700_CARD], users_choice)

    assert probe.visible_devices is None
    assert "HSA_OVERRIDE_GFX_VERSION=10.3.0" in probe.remedy
    assert "groups" not in probe.remedy, "the user's permissions are not the problem"


@pytest.mark.parametrize(
    "text",
    [
        "CUDA error: CUBLAS_STATUS_NOT_INITIALIZED when calling `cublasCreate(handle)`",
        "CUDA driver error: out of memory",
        "Triton Error [CUDA]: out of memory",
        "cuDNN error: CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED",
        "UR_RESULT_ERROR_OUT_OF_DEVICE_MEMORY",
        # This is how torch runs out of memory on a slice of a partitioned (MIG) card.
        'NVML_SUCCESS == r INTERNAL ASSERT FAILED at "/pytorch/c10/cuda/CUDACachingAllocator.cpp":1154',
    ],
)
def test_out_of_memory_errors_are_recognised(text: str) -> None:
    assert is_out_of_memory(RuntimeError(text))


def test_other_allocator_assertions_are_not_out_of_memory() -> None:
    assert not is_out_of_memory(RuntimeError('!block->allocated INTERNAL ASSERT FAILED at "CUDACachingAllocator.cpp"'))


@pytest.mark.parametrize(
    ("allowed_cpus", "quota_percent", "threads"),
    [
        pytest.param(16, "max", 7, id="all eight cores"),
        pytest.param(4, "max", 3, id="pinned to four"),
        pytest.param(16, "300", 2, id="container with three"),
        pytest.param(1, "50", 1, id="never less than one thread"),
    ],
)
def test_one_core_stays_free(
    allowed_cpus: int, quota_percent: str, threads: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    monkeypatch.setattr("psutil.cpu_count", lambda logical: 8)
    monkeypatch.setattr("os.sched_getaffinity", lambda _: range(allowed_cpus))
    cgroup_cpu_max = f"{quota_percent} 100"

    with patch.object(Path, "read_text", return_value=cgroup_cpu_max):
        assert spare_cores() == threads
