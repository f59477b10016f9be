"""How much of an NVIDIA card torch may take where CUDA's own figure of the free memory is wrong."""

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch

from peers.machine import device, wddm
from peers.machine.accelerator import Device
from tests.simulated_device.nvml import NvmlCard, SimulatedNvml

GIB = 2**30
CARD = Device("cuda", "a card", 12 * GIB, ("fp32", "bf16"), headroom_bytes=GIB)
OTHER_CARD = NvmlCard(uuid="GPU-0a", free_bytes=GIB)


def allowed_gib(cuda_free_gib: int, *, is_integrated: bool = False) -> float:
    """Return torch's limit on `CARD`, which is the second in NVML's list."""
    properties = SimpleNamespace(uuid="1a", is_integrated=is_integrated)
    with (
        patch("torch.accelerator.get_memory_info", return_value=(cuda_free_gib * GIB, CARD.memory_bytes)),
        patch("torch.accelerator.memory_reserved", return_value=0),
        patch("torch.cuda.get_device_properties", return_value=properties),
        patch.object(torch.cuda, "set_per_process_memory_fraction") as set_fraction,
    ):
        device.keep_within_free(CARD)
    return round(set_fraction.call_args.args[0] * CARD.memory_bytes / GIB, 3)


@pytest.fixture
def under_wsl2(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(wddm, "_WSL_GPU", tmp_path)
    yield
    wddm._meter()._nvml.close()
    wddm._meter.cache_clear()


@pytest.mark.usefixtures("under_wsl2")
def test_with_the_driver_of_windows_the_smaller_figure_counts(nvml: SimulatedNvml) -> None:
    nvml.show(OTHER_CARD, NvmlCard(uuid="GPU-1a", free_bytes=8 * GIB))

    assert allowed_gib(cuda_free_gib=11) == 7
    assert allowed_gib(cuda_free_gib=5) == 4

    calls = [call for _, call in nvml.calls()]
    assert calls.count("init") == calls.count("shutdown") + 1, "one session stays open"


@pytest.mark.usefixtures("under_wsl2")
def test_after_a_failure_of_nvml_cudas_figure_counts_for_a_while(nvml: SimulatedNvml) -> None:
    nvml.show(fault="crash")
    assert allowed_gib(cuda_free_gib=11) == 10

    nvml.show(OTHER_CARD, NvmlCard(uuid="GPU-1a", free_bytes=8 * GIB))
    assert allowed_gib(cuda_free_gib=11) == 10


def test_the_page_cache_does_not_limit_an_integrated_gpu() -> None:
    assert allowed_gib(cuda_free_gib=2, is_integrated=True) == 11
