"""Accelerators found by a machine's device files, and the message about one that does not start."""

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
from tests.processes.credentials import Credentials
from tests.simulated_device.nvml import SimulatedNvml
from tests.unit.peers.machine.fake_machine import CUDA, machine, refused

ROCM = frozenset({"ROCm"})
GPU = Device("cuda", "Accelerator 9", 2**34, ("fp32", "bf16"))
STARTED = SandboxResult(0, levels.CONFINED, "all walls", msgspec.json.encode(GPU).decode() + "\n", "")


def never(choice: DeviceChoice) -> SandboxResult:
    pytest.fail("an accelerator was tried")


@pytest.fixture(autouse=True)
def on_linux(nvml: SimulatedNvml, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.platform", "linux")


@pytest.mark.parametrize(
    ("files", "built_for", "name"),
    [
        (("dev/nvidia0", "dev/nvidiactl"), CUDA, "/dev/nvidia0"),
        (("dev/nvidia0",), frozenset(), "/dev/nvidia0"),
        (("dev/nvidiactl", "dev/nvidia-uvm"), CUDA, ""),  # a driver without a card
        (("proc/driver/nvidia/version",), CUDA, "without device files"),
        (("proc/driver/nvidia/version", ".dockerenv"), CUDA, ""),  # the host's driver
        (("dev/nvhost-gpu", "dev/nvmap"), CUDA, "/dev/nvhost-gpu"),  # Jetson
        (("dev/dxg", "usr/lib/wsl/lib/libcuda.so.1"), CUDA, "/dev/dxg"),
        (("dev/dxg", "usr/lib/wsl/lib/libd3d12.so"), CUDA, ""),  # Windows has no NVIDIA driver
        (("dev/kfd", "dev/dri/renderD128"), ROCM, "/dev/kfd"),
        (("dev/kfd", "dev/dri/renderD128"), CUDA, ""),  # a processor's graphics
        (("dev/dri/renderD128",), frozenset({"XPU"}), "/dev/dri"),
        (("dev/dri/renderD128",), CUDA, ""),
        (("dev/null",), CUDA, ""),
    ],
)
def test_accelerator_is_detected_from_device_files(
    tmp_path: Path, files: tuple[str, ...], built_for: frozenset[str], name: str
) -> None:
    found = detect_accelerator(machine(tmp_path, *files), built_for)
    assert (name in found.name) if found is not None and name else found is None and not name


def test_amd_card_is_detected_even_if_torch_is_not_built_for_it(tmp_path: Path) -> None:
    memory = "sys/class/drm/card0/device/mem_info_vram_total"
    machine(tmp_path, "dev/kfd", memory)
    (tmp_path / memory).write_text(f"{2**29}\n")
    assert detect_accelerator(tmp_path, CUDA) is None
    (tmp_path / memory).write_text(f"{2**34}\n")
    with pytest.raises(AcceleratorError, match="install the ROCm build"):
        find(root=tmp_path, built_for=CUDA, attempt=lambda choice: refused())


def test_cpu_is_chosen_without_a_probe_if_there_is_no_accelerator(tmp_path: Path) -> None:
    assert find(root=tmp_path, built_for=CUDA, attempt=never).kind == "cpu"


def test_cpu_is_chosen_on_request(tmp_path: Path) -> None:
    assert find("cpu", root=machine(tmp_path, "dev/nvidia0"), built_for=CUDA, attempt=never).kind == "cpu"


def with_pci_graphics(root: Path, address: str, vendor: str) -> Path:
    folder = root / "sys/bus/pci/devices" / address
    folder.mkdir(parents=True)
    (folder / "vendor").write_text(f"{vendor}\n")
    (folder / "class").write_text("0x030000\n")
    return root


def test_a_loaded_driver_is_tried_before_it_has_device_files(tmp_path: Path) -> None:
    root = machine(tmp_path, "proc/driver/nvidia/version")
    assert find(root=root, built_for=CUDA, attempt=lambda choice: STARTED) == GPU


def test_a_peer_warns_if_only_the_pci_bus_shows_a_card(tmp_path: Path) -> None:
    root = with_pci_graphics(tmp_path, "0000:01:00.0", "0x10de")
    device = find(root=root, built_for=CUDA, attempt=never)
    assert device.kind == "cpu"
    assert "NVIDIA card has no device file: install NVIDIA's driver" in device.warning
    planned = PlannedPeer(resources=measure_resources(tmp_path, device), anyway=True)
    assert device.warning in check_fit(Credentials(tmp_path / "papers").charter_path, planned)
    assert not find("cpu", root=root, built_for=CUDA, attempt=never).warning


def test_integrated_graphics_that_do_not_start_fall_back_to_the_cpu(tmp_path: Path) -> None:
    root = with_pci_graphics(machine(tmp_path, "dev/dri/renderD128"), "0000:00:02.0", "0x8086")
    device = find(root=root, built_for={"XPU"}, attempt=lambda choice: refused())
    assert device.kind == "cpu"
    assert device.warning.startswith("the CPU trains, because an integrated Intel GPU")
    assert find(root=root, built_for={"XPU"}, attempt=lambda choice: STARTED) == GPU
    with pytest.raises(AcceleratorError, match="Level Zero"):
        find("xpu", root=root, built_for={"XPU"}, attempt=lambda choice: refused())


def test_accelerator_that_starts_is_chosen(tmp_path: Path) -> None:
    assert find(root=machine(tmp_path, "dev/nvidia0"), built_for=CUDA, attempt=lambda choice: STARTED) == GPU


@pytest.mark.parametrize(
    ("built_for", "came", "files", "remedy"),
    [
        (CUDA, refused(), ("dev/nvidia0",), "nvidia-smi"),
        (frozenset(), refused(), ("dev/nvidia0",), "install the CUDA build"),
        (CUDA, refused(), ("dev/nvidia0", "dev/nvidiactl"), "nvidia-modprobe -u"),
        (CUDA, refused(), ("dev/nvidia0", "dev/nvidiactl", "dev/nvidia-uvm"), "nvidia-smi"),
    ],
)
def test_accelerator_that_does_not_start_is_an_error_with_cause_and_remedy(
    tmp_path: Path, built_for: frozenset[str], came: SandboxResult, files: tuple[str, ...], remedy: str
) -> None:
    for choice in ("auto", "cuda"):
        with pytest.raises(AcceleratorError, match=rf"no device: OS call failed.*{remedy}.*--device cpu"):
            find(choice, root=machine(tmp_path, *files), built_for=built_for, attempt=lambda choice: came)


def test_hidden_accelerator_is_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    with pytest.raises(AcceleratorError, match="unset CUDA_VISIBLE_DEVICES"):
        find(root=machine(tmp_path, "dev/nvidia0"), built_for=CUDA, attempt=lambda choice: refused())


def test_requested_but_absent_accelerator_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(AcceleratorError, match="shows no device for --device cuda"):
        find("cuda", root=tmp_path, built_for=CUDA, attempt=lambda choice: refused())


@LONG
def test_probe_uses_this_machines_torch(tmp_path: Path) -> None:
    if sys.platform != "linux" or detect_accelerator(Path("/"), builds()) is not None:
        pytest.skip("a machine without an accelerator shows what a refusal looks like")
    with pytest.raises(AcceleratorError, match=r"torch is built for the CPU only|NVIDIA|CUDA"):
        find("cuda", [tmp_path])
    came = discovery.try_start("cuda", (tmp_path,)).result
    assert (came.isolation, came.code) == (levels.NONE, 1), "the last attempt has no sandbox"


@pytest.mark.parametrize("file", ["nvidiactl", "dxg", "kfd"])
def test_only_nvidias_linux_driver_gets_expandable_segments(file: str, tmp_path: Path) -> None:
    (tmp_path / "dev").mkdir()
    (tmp_path / "dev" / file).touch()
    wanted = {"PYTORCH_ALLOC_CONF": "expandable_segments:True"} if file == "nvidiactl" else {}
    assert allocator_settings(tmp_path) == wanted
