"""Finding a machine's GPU by its device files, and the message about one that does not start.

Each test fakes those files below `tmp_path`. `built_for` names the kinds of GPU that torch is built for, and `attempt`
replaces the *probe*, a sandboxed process in which torch tries to use the GPU.
"""

import sys
from pathlib import Path

import msgspec
import pytest

from peers.machine import discovery
from peers.machine.accelerator import Device, DeviceChoice
from peers.machine.discovery import find
from peers.machine.drivers import AcceleratorError, allocator_settings, builds, detect_accelerator
from peers.machine.fit import PlannedPeer, check_fit
from peers.machine.resources import measure_resources
from peers.machine.sandboxed import SandboxResult
from swarm.sandbox import levels
from tests.long import LONG
from tests.simulated_device.nvml import SimulatedNvml
from tests.unit.peers.machine.charters import large_charter
from tests.unit.peers.machine.fake_machine import (
    CUDA_BUILD,
    INTEL_VENDOR,
    NVIDIA_VENDOR,
    add_pci_device,
    create_files,
    failed_probe,
    write_file,
)

CPU_BUILD = frozenset[str]()
ROCM_BUILD = frozenset({"ROCm"})
XPU_BUILD = frozenset({"XPU"})
GIB = 2**30
GPU = Device("cuda", "Accelerator 9", memory_bytes=16 * GIB, precisions=("fp32", "bf16"))


def probe_finds_gpu(choice: DeviceChoice) -> SandboxResult:
    output = msgspec.json.encode(GPU).decode() + "\n"
    return SandboxResult(code=0, isolation=levels.CONFINED, detail="all walls", output=output, errors="")


def probe_fails(choice: DeviceChoice) -> SandboxResult:
    return failed_probe()


def probe_must_not_run(choice: DeviceChoice) -> SandboxResult:
    pytest.fail("an accelerator was tried")


@pytest.fixture(autouse=True)
def on_linux(nvml: SimulatedNvml, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.platform", "linux")


@pytest.mark.parametrize(
    ("files", "built_for", "name"),
    [
        pytest.param(("dev/nvidia0", "dev/nvidiactl"), CUDA_BUILD, "/dev/nvidia0", id="NVIDIA"),
        pytest.param(("dev/nvidia0",), CPU_BUILD, "/dev/nvidia0", id="NVIDIA with torch for the CPU"),
        pytest.param(("proc/driver/nvidia/version",), CUDA_BUILD, "without device files", id="only the driver"),
        pytest.param(("dev/nvhost-gpu", "dev/nvmap"), CUDA_BUILD, "/dev/nvhost-gpu", id="Jetson"),
        pytest.param(("dev/dxg", "usr/lib/wsl/lib/libcuda.so.1"), CUDA_BUILD, "/dev/dxg", id="WSL2"),
        pytest.param(("dev/kfd", "dev/dri/renderD128"), ROCM_BUILD, "/dev/kfd", id="AMD"),
        pytest.param(("dev/dri/renderD128",), XPU_BUILD, "/dev/dri", id="Intel"),
    ],
)
def test_accelerator_is_detected_from_device_files(
    tmp_path: Path, files: tuple[str, ...], built_for: frozenset[str], name: str
) -> None:
    accelerator = detect_accelerator(create_files(tmp_path, *files), built_for)

    assert accelerator is not None
    assert name in accelerator.name


@pytest.mark.parametrize(
    "files",
    [
        pytest.param(("dev/nvidiactl", "dev/nvidia-uvm"), id="driver without a card"),
        pytest.param(("proc/driver/nvidia/version", ".dockerenv"), id="container that sees only its host's driver"),
        pytest.param(("dev/dxg", "usr/lib/wsl/lib/libd3d12.so"), id="WSL2 without NVIDIA's driver"),
        pytest.param(("dev/kfd", "dev/dri/renderD128"), id="graphics of an AMD processor"),
        pytest.param(("dev/dri/renderD128",), id="graphics of another processor"),
        pytest.param(("dev/null",), id="no GPU"),
    ],
)
def test_other_device_files_are_not_taken_for_an_accelerator(tmp_path: Path, files: tuple[str, ...]) -> None:
    assert detect_accelerator(create_files(tmp_path, *files), CUDA_BUILD) is None


def test_amd_card_is_detected_even_if_torch_is_not_built_for_it(tmp_path: Path) -> None:
    """The size of its memory tells a card from a processor's own graphics."""
    memory_file = "sys/class/drm/card0/device/mem_info_vram_total"
    create_files(tmp_path, "dev/kfd")

    write_file(tmp_path, memory_file, f"{GIB // 2}\n")
    assert detect_accelerator(tmp_path, CUDA_BUILD) is None

    write_file(tmp_path, memory_file, f"{16 * GIB}\n")
    with pytest.raises(AcceleratorError, match="install the ROCm build"):
        find(root=tmp_path, built_for=CUDA_BUILD, attempt=probe_fails)


def test_cpu_is_chosen_without_a_probe_if_there_is_no_accelerator(tmp_path: Path) -> None:
    assert find(root=tmp_path, built_for=CUDA_BUILD, attempt=probe_must_not_run).kind == "cpu"


def test_cpu_is_chosen_on_request(tmp_path: Path) -> None:
    create_files(tmp_path, "dev/nvidia0")

    assert find("cpu", root=tmp_path, built_for=CUDA_BUILD, attempt=probe_must_not_run).kind == "cpu"


def test_a_loaded_driver_is_tried_before_it_has_device_files(tmp_path: Path) -> None:
    create_files(tmp_path, "proc/driver/nvidia/version")

    assert find(root=tmp_path, built_for=CUDA_BUILD, attempt=probe_finds_gpu) == GPU


def test_a_peer_warns_if_only_the_pci_bus_shows_a_card(tmp_path: Path) -> None:
    add_pci_device(tmp_path, "0000:01:00.0", NVIDIA_VENDOR)

    device = find(root=tmp_path, built_for=CUDA_BUILD, attempt=probe_must_not_run)

    assert device.kind == "cpu"
    assert "NVIDIA card has no device file: install NVIDIA's driver" in device.warning
    # The user sees it among the warnings about whether the run fits this machine.
    peer = PlannedPeer(resources=measure_resources(tmp_path, device), anyway=True)
    assert device.warning in check_fit(large_charter(), peer)


def test_user_who_asks_for_the_cpu_gets_no_warning_about_a_card(tmp_path: Path) -> None:
    add_pci_device(tmp_path, "0000:01:00.0", NVIDIA_VENDOR)

    assert not find("cpu", root=tmp_path, built_for=CUDA_BUILD, attempt=probe_must_not_run).warning


def test_integrated_graphics_that_do_not_start_fall_back_to_the_cpu(tmp_path: Path) -> None:
    create_files(tmp_path, "dev/dri/renderD128")
    add_pci_device(tmp_path, "0000:00:02.0", INTEL_VENDOR)

    device = find(root=tmp_path, built_for=XPU_BUILD, attempt=probe_fails)
    assert device.kind == "cpu"
    assert device.warning.startswith("the CPU trains, because an integrated Intel GPU")

    # There is no fallback if they start, or if the user has asked for them.
    assert find(root=tmp_path, built_for=XPU_BUILD, attempt=probe_finds_gpu) == GPU
    with pytest.raises(AcceleratorError, match="Level Zero"):
        find("xpu", root=tmp_path, built_for=XPU_BUILD, attempt=probe_fails)


def test_accelerator_that_starts_is_chosen(tmp_path: Path) -> None:
    create_files(tmp_path, "dev/nvidia0")

    assert find(root=tmp_path, built_for=CUDA_BUILD, attempt=probe_finds_gpu) == GPU


@pytest.mark.parametrize("choice", ["auto", "cuda"])
@pytest.mark.parametrize(
    ("built_for", "files", "remedy"),
    [
        pytest.param(CUDA_BUILD, ("dev/nvidia0",), "nvidia-smi", id="only the card's file"),
        pytest.param(CPU_BUILD, ("dev/nvidia0",), "install the CUDA build", id="torch for the CPU"),
        pytest.param(CUDA_BUILD, ("dev/nvidia0", "dev/nvidiactl"), "nvidia-modprobe -u", id="nvidia-uvm is missing"),
        pytest.param(CUDA_BUILD, ("dev/nvidia0", "dev/nvidiactl", "dev/nvidia-uvm"), "nvidia-smi", id="all files"),
    ],
)
def test_accelerator_that_does_not_start_is_an_error_with_cause_and_remedy(
    tmp_path: Path, built_for: frozenset[str], files: tuple[str, ...], remedy: str, choice: DeviceChoice
) -> None:
    create_files(tmp_path, *files)

    with pytest.raises(AcceleratorError, match=rf"no device: OS call failed.*{remedy}.*--device cpu"):
        find(choice, root=tmp_path, built_for=built_for, attempt=probe_fails)


def test_hidden_accelerator_is_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    create_files(tmp_path, "dev/nvidia0")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")

    with pytest.raises(AcceleratorError, match="unset CUDA_VISIBLE_DEVICES"):
        find(root=tmp_path, built_for=CUDA_BUILD, attempt=probe_fails)


def test_requested_but_absent_accelerator_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(AcceleratorError, match="shows no device for --device cuda"):
        find("cuda", root=tmp_path, built_for=CUDA_BUILD, attempt=probe_fails)


@LONG
def test_probe_uses_this_machines_torch(tmp_path: Path) -> None:
    if sys.platform != "linux" or detect_accelerator(Path("/"), builds()) is not None:
        pytest.skip("a machine without an accelerator shows what a refusal looks like")

    with pytest.raises(AcceleratorError, match=r"torch is built for the CPU only|NVIDIA|CUDA"):
        find("cuda", [tmp_path])

    last_attempt = discovery.try_start("cuda", (tmp_path,)).result
    assert last_attempt.code == 1
    assert last_attempt.isolation == levels.NONE


@pytest.mark.parametrize(
    ("device_file", "settings"),
    [
        pytest.param("dev/nvidiactl", {"PYTORCH_ALLOC_CONF": "expandable_segments:True"}, id="NVIDIA on Linux"),
        pytest.param("dev/dxg", {}, id="WSL2"),
        pytest.param("dev/kfd", {}, id="AMD"),
    ],
)
def test_only_nvidias_linux_driver_gets_expandable_segments(
    device_file: str, settings: dict[str, str], tmp_path: Path
) -> None:
    assert allocator_settings(create_files(tmp_path, device_file)) == settings
