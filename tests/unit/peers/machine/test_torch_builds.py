"""If a GPU does not start, `doctor` and `join` name the build of torch or the driver that would work.

A *build* is a variant of torch's package, such as cu126 (for CUDA 12.6), cu132, rocm7.2, xpu or cpu. CUDA 13 needs
driver 580 and has dropped cards before the T4, and CUDA 12.6 has no code for the RTX 5090. The machines here consist of
fake files and a simulated NVML, the library that queries NVIDIA's driver.
"""

import os
import re
import subprocess
import sys
import zipfile
from collections.abc import Sequence
from functools import partial
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import Any

import pytest
import torch

from peers.machine import device, nvidia, torch_builds
from peers.machine.accelerator import Device
from peers.machine.discovery import find
from peers.machine.drivers import AcceleratorError
from peers.machine.sandboxed import SandboxResult
from peers.tools.doctor import machine as doctor
from peers.tools.doctor.finding import Finding, Verdict
from swarm.errors import DeviceError
from tests.long import LONG
from tests.simulated_device.nvml import NvmlCard, SimulatedNvml
from tests.unit.peers.machine.fake_machine import (
    COMPUTE_CARD_CLASS,
    INTEL_VENDOR,
    NVIDIA_VENDOR,
    add_pci_device,
    failed_probe,
    write_file,
)

COMPUTE_CAPABILITIES = {
    "K80": 37,
    "GTX 980": 52,
    "P100": 60,
    "GTX 1080": 61,
    "V100": 70,
    "T4": 75,
    "Orin": 87,
    "RTX 4090": 89,
    "H100": 90,
    "RTX 5090": 120,
}

# The installed build, as its torch/version.py describes it.
CPU = {}
CUDA_12 = {"cuda": "12.6"}
CUDA_13 = {"cuda": "13.2"}
ROCM = {"hip": "7.2.53211"}
XPU = {"xpu": "20250302"}

# NVML's return codes.
SUCCESS = 0
DRIVER_NOT_LOADED = 9
VERSION_MISMATCH = 18


class FakeMachine:
    """A Linux PC whose files are below `root`, and on which torch never manages to start a GPU."""

    def __init__(self, root: Path, nvml: SimulatedNvml, monkeypatch: pytest.MonkeyPatch) -> None:
        self.root = root
        self.nvml = nvml
        self.torch_warnings = ""
        """What torch prints before it fails."""
        specs = {"torch": ModuleSpec("torch", None, origin=str(root / "torch/__init__.py")), "pip": object()}
        monkeypatch.setattr(torch_builds, "find_spec", specs.get)
        monkeypatch.setattr(torch_builds, "distributions", lambda name: ())
        monkeypatch.setattr(doctor, "find", partial(find, attempt=self._fail_to_start))
        monkeypatch.setattr("platform.machine", lambda: "x86_64")
        monkeypatch.setattr("sys.platform", "linux")
        monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)

    def write(self, name: str, text: str = "") -> None:
        write_file(self.root, name, text)

    def load_kernel_module(self, driver: str) -> None:
        text = f"NVRM version: NVIDIA UNIX x86_64 Kernel Module  {driver}  Tue May 13 2025\n"
        self.write("proc/driver/nvidia/version", text + "GCC version:  gcc version 12.2.0\n")

    def show_cards(self, names: Sequence[str], driver: str) -> None:
        """Make NVML report these cards, with the UUIDs GPU-0a, GPU-1a and so on."""
        cards: list[NvmlCard] = []
        for number, name in enumerate(names):
            # In this simulation, drivers before 510 do not report the compute capability.
            capability = COMPUTE_CAPABILITIES[name] if driver >= "510" else None
            cards.append(NvmlCard(uuid=f"GPU-{number}a", name=name, capability=capability))
        self.nvml.show(*cards, version=driver)

    def run_doctor(self, installed: dict[str, str]) -> Finding:
        """Return the doctor's finding about the GPU, with this build of torch installed."""
        lines = [f"{name}: Optional[str] = {installed.get(name)!r}\n" for name in ("cuda", "hip", "xpu")]
        self.write("torch/version.py", "".join(lines))
        return doctor.check_accelerator(root=self.root)

    def _fail_to_start(self, choice: str) -> SandboxResult:
        return failed_probe(self.torch_warnings + failed_probe().errors)


@pytest.fixture
def machine(tmp_path: Path, nvml: SimulatedNvml, monkeypatch: pytest.MonkeyPatch) -> FakeMachine:
    return FakeMachine(tmp_path, nvml, monkeypatch)


def suggested_builds(finding: Finding) -> list[str]:
    """Return the builds for which the finding's remedy has a complete pip command."""
    start = re.escape(f"`{sys.executable} -m pip install torch==") + r"[\d.]+\+"
    return re.findall(rf"{start}([\w.]+) --index-url https://download\.pytorch\.org/whl/\1`", finding.remedy)


@pytest.mark.parametrize(
    ("cards", "driver", "installed", "builds", "advice"),
    [
        # The card is too old for CUDA 13.
        (["GTX 1080"], "580.65.06", CUDA_13, ["cu126"], "for GTX 1080 (compute capability 6.1)"),
        (["GTX 980"], "535.261.03", CUDA_13, ["cu126"], ""),
        (["P100"], "550.54.15", CPU, ["cu126"], ""),
        (["V100", "V100"], "580.65.06", CUDA_13, ["cu126"], "for V100 (compute capability 7.0) with"),
        # The driver is too old for CUDA 13, but will do for CUDA 12.
        (["RTX 4090"], "535.261.03", CUDA_13, ["cu126"], ""),
        (["T4"], "525.60.13", CPU, ["cu126"], ""),
        # Card and driver are new, and only the build is wrong.
        (["RTX 4090"], "580.65.06", CPU, ["cu132"], ""),
        (["H100"], "595.45.04", ROCM, ["cu132"], ""),
        (["RTX 5090"], "580.65.06", CUDA_12, ["cu132"], ""),
        # No build serves this card with this driver.
        (["RTX 5090"], "570.86.16", CUDA_12, ["cu132"], "driver 580 or newer"),
        (["RTX 5090"], "575.51.03", CUDA_13, [], "driver 580 or newer"),
        (["T4"], "515.43.04", CUDA_13, [], "driver 580 or newer"),
        (["GTX 1080"], "515.43.04", CUDA_13, ["cu126"], "driver 580 (under WSL2, in Windows), since 515 is too old"),
        (["GTX 1080"], "470.256.02", CUDA_13, [], "since 470 is too old; then let `tapestry doctor` name the build"),
        # Cards of different ages get a build that serves all, or else the old ones have to be hidden.
        (["RTX 4090", "GTX 1080"], "580.65.06", CUDA_13, ["cu126"], ""),
        (["GTX 1080", "RTX 5090"], "580.65.06", CPU, ["cu132"], "`export CUDA_VISIBLE_DEVICES=GPU-1a`"),
        (["GTX 1080", "T4", "RTX 5090"], "580.65.06", CUDA_13, [], "`export CUDA_VISIBLE_DEVICES=GPU-2a,GPU-1a`"),
        # No official build serves the card.
        (["K80"], "510.47.03", CUDA_13, [], "no build of torch has code for K80"),
        (["Orin"], "540.4.0", CUDA_13, [], "JetPack"),
        # Card, driver and build fit together, so the driver must be in a bad state.
        (["RTX 4090"], "580.65.06", CUDA_13, [], "restart the machine"),
        (["RTX 4090"], "580.65.06", CUDA_12, [], "restart the machine"),
        # Other builds, such as those that uv chooses, are judged like their nearest relative.
        (["RTX 4090"], "595.45.04", {"cuda": "13.2"}, [], "restart the machine"),
        (["RTX 5090"], "570.86.16", {"cuda": "12.8"}, [], "restart the machine"),
        (["GTX 1080"], "550.54.15", {"cuda": "12.4"}, [], "restart the machine"),
        (["H100"], "620.10.01", {"cuda": "14.0"}, [], "restart the machine"),
        (["GTX 1080"], "580.65.06", {"cuda": "13.2"}, ["cu126"], ""),
        (["RTX 4090"], "535.261.03", {"cuda": "13.2"}, ["cu126"], ""),
    ],
)
def test_cards_and_driver_decide_the_cuda_build(
    machine: FakeMachine, cards: list[str], driver: str, installed: dict[str, str], builds: list[str], advice: str
) -> None:
    machine.write("dev/nvidia0")
    machine.show_cards(cards, driver)

    finding = machine.run_doctor(installed)

    assert finding.verdict is Verdict.WRONG
    assert suggested_builds(finding) == builds
    assert advice in finding.remedy
    # Nobody is told to upgrade the driver or to hide a card without need.
    needs_new_driver = "driver 580" in advice or "too old" in advice
    assert ("driver 580" in finding.remedy) == needs_new_driver
    assert ("CUDA_VISIBLE_DEVICES" in finding.remedy) == ("CUDA_VISIBLE_DEVICES" in advice)


def test_second_card_without_compiled_kernels_is_noticed(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture
) -> None:
    def fail_on_second_card(choice: str, index: int = 0) -> None:
        if index == 1:
            raise DeviceError("no kernel image is available")

    monkeypatch.setattr(torch.accelerator, "device_count", lambda: 2)
    monkeypatch.setattr(device, "probe", fail_on_second_card)
    monkeypatch.setattr("sys.argv", ["device", "cuda"])

    with pytest.raises(SystemExit):
        device.main()

    assert "no kernel image" in capfd.readouterr().err


def test_a_card_that_the_user_has_hidden_does_not_count(machine: FakeMachine, monkeypatch: pytest.MonkeyPatch) -> None:
    machine.write("dev/nvidia0")
    machine.show_cards(["GTX 1080", "RTX 5090"], driver="580.65.06")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "GPU-0")

    finding = machine.run_doctor(CUDA_13)

    assert suggested_builds(finding) == ["cu126"]
    assert "hide" not in finding.remedy


@pytest.mark.parametrize(("driver", "builds"), [("535.261.03", ["cu126"]), ("580.65.06", [])])
def test_without_nvml_an_old_driver_is_known_from_the_kernel(
    machine: FakeMachine, driver: str, builds: list[str]
) -> None:
    machine.write("dev/nvidia0")
    machine.load_kernel_module(driver)

    assert suggested_builds(machine.run_doctor(CUDA_13)) == builds


def test_without_nvml_an_old_card_is_known_from_torchs_warning(
    machine: FakeMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine.write("dev/nvidia0")
    machine.load_kernel_module("580.65.06")
    # Torch itself words the warning, so that this test notices if the wording changes.
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda index: "Tesla V100")
    compiled_for = [75, 80]
    with pytest.warns(UserWarning) as warnings:
        torch.cuda._warn_unsupported_code(0, COMPUTE_CAPABILITIES["V100"], compiled_for)
    machine.torch_warnings = f"{warnings[0].message}\n"

    assert suggested_builds(machine.run_doctor(CUDA_13)) == ["cu126"]


@pytest.mark.parametrize("processor", ["x86_64", "aarch64"])
def test_table_of_builds_matches_torch(processor: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Tapestry keeps its own table of the cards that each build has code for, which must follow torch's."""
    monkeypatch.setattr("platform.machine", lambda: processor)
    installed_version, _, _ = torch.__version__.partition("+")
    assert installed_version == torch_builds.TORCH

    for cuda in nvidia.COMPILED_FOR:
        compiled_for = torch.cuda.PYTORCH_RELEASES_CODE_CC[cuda][processor]
        assert nvidia.COMPILED_FOR[cuda][processor] == compiled_for
        for capability in {35, 61, *torch.cuda.DEVICE_REQUIREMENT} - nvidia._JETSONS:
            torch_runs = any(torch.cuda._code_compatible_with_device(capability, code) for code in compiled_for)
            assert nvidia.has_code(cuda, nvidia.Card("", capability)) == torch_runs, (cuda, capability)


def test_wsl2_has_nvml_outside_the_library_path(machine: FakeMachine) -> None:
    machine.write("dev/dxg")
    machine.write("usr/lib/wsl/lib/libcuda.so.1")
    machine.nvml.library = machine.root / "usr/lib/wsl/lib/libnvidia-ml.so.1"
    machine.show_cards(["RTX 4090"], driver="560.94")

    assert suggested_builds(machine.run_doctor(CUDA_13)) == ["cu126"]


AMD_CARD = {"dev/kfd": "", "sys/class/drm/card0/device/mem_info_vram_total": str(16 * 2**30)}
WSL2 = {"dev/dxg": ""}
WSL2_WITH_ROCM = WSL2 | {"opt/rocm/lib/librocdxg.so": ""}
NO_GPU = {}


@pytest.mark.parametrize(
    ("files", "installed", "verdict", "builds", "advice"),
    [
        (AMD_CARD, CUDA_13, Verdict.WRONG, ["rocm7.2"], ""),
        (AMD_CARD, ROCM, Verdict.WRONG, [], "`render`"),
        (WSL2_WITH_ROCM, CUDA_13, Verdict.WRONG, ["rocm7.2"], ""),
        (WSL2, ROCM, Verdict.WRONG, [], "HSA_ENABLE_DXG_DETECTION=1"),
        (WSL2, XPU, Verdict.WRONG, [], "Intel's GPU driver in Windows"),
        (WSL2, CUDA_13, Verdict.NOTE, ["rocm7.2", "xpu"], "for a Radeon card"),
        (NO_GPU, CUDA_13, Verdict.NOTE, ["cpu"], "tapestry bench"),
        (NO_GPU, CPU, Verdict.NOTE, [], "tapestry bench"),
    ],
)
def test_right_build_is_suggested_for_amd_wsl2_and_no_gpu(
    machine: FakeMachine,
    files: dict[str, str],
    installed: dict[str, str],
    verdict: Verdict,
    builds: list[str],
    advice: str,
) -> None:
    for name, text in files.items():
        machine.write(name, text)

    finding = machine.run_doctor(installed)

    assert finding.verdict is verdict
    assert suggested_builds(finding) == builds
    assert advice in finding.remedy


def test_an_intel_card_needs_the_xpu_build_and_a_processors_graphics_do_not(machine: FakeMachine) -> None:
    # The machine has a processor's graphics, which are always at this address, and a network card by Intel.
    machine.write("dev/dri/renderD128")
    add_pci_device(machine.root, "0000:00:02.0", INTEL_VENDOR)
    add_pci_device(machine.root, "0000:05:00.0", INTEL_VENDOR, pci_class="0x020000")
    assert machine.run_doctor(CPU).verdict is Verdict.NOTE
    finding = machine.run_doctor(XPU)
    assert finding.verdict is Verdict.NOTE
    assert "the CPU trains, because an integrated" in finding.remedy

    # Now it gets a graphics card too.
    add_pci_device(machine.root, "0000:03:00.0", INTEL_VENDOR)
    assert suggested_builds(machine.run_doctor(CPU)) == ["xpu"]
    finding = machine.run_doctor(XPU)
    assert finding.verdict is Verdict.WRONG
    assert "Level Zero" in finding.remedy


def test_an_nvidia_card_without_a_driver_is_noticed(machine: FakeMachine) -> None:
    add_pci_device(machine.root, "0000:01:00.0", NVIDIA_VENDOR, COMPUTE_CARD_CLASS)

    finding = machine.run_doctor(CUDA_13)

    assert finding.verdict is Verdict.NOTE
    assert "driver 580" in finding.remedy
    assert not suggested_builds(finding)


@pytest.mark.parametrize(
    ("cards", "fault", "status", "remedy"),
    [
        ([NvmlCard(name="H100", capability=90), NvmlCard(name="L4")], SUCCESS, "the driver reports H100, L4", "+cu132"),
        ([NvmlCard(name="L4", capability=None)], SUCCESS, "the driver reports L4", "+cu132"),
        ([], DRIVER_NOT_LOADED, "driver fails (Driver Not Loaded)", "repair NVIDIA's driver"),
        ([], VERSION_MISMATCH, "version mismatch", "restart the machine"),
        ([], "crash", "the process that queries it has failed", "repair NVIDIA's driver"),
        ([], "hang", "driver fails (no answer within 0.1 s)", "restart the machine"),
        ([], SUCCESS, "none: the CPU trains", "tapestry bench"),
    ],
)
def test_nvidia_driver_status_is_reported_without_device_files(
    machine: FakeMachine, monkeypatch: pytest.MonkeyPatch, cards: list[NvmlCard], fault: Any, status: str, remedy: str
) -> None:
    if fault == "hang":
        monkeypatch.setattr("peers.machine.nvml.TIMEOUT_S", 0.1)
    machine.nvml.show(*cards, fault=fault)

    finding = machine.run_doctor(CPU)

    assert finding.verdict is Verdict.NOTE
    assert finding.found.startswith(("torch sees no CUDA device", "none"))
    assert status in finding.found
    assert remedy in finding.remedy


def test_a_loaded_driver_without_device_files_is_a_problem_if_it_does_not_start(machine: FakeMachine) -> None:
    machine.load_kernel_module("580.65.06")
    finding = machine.run_doctor(CUDA_13)
    assert finding.verdict is Verdict.WRONG
    assert "repair NVIDIA's driver" in finding.remedy

    # If NVML lists a card, only the device files are missing.
    machine.show_cards(["RTX 4090"], driver="580.65.06")
    assert "nvidia-modprobe" in machine.run_doctor(CUDA_13).remedy


def test_a_card_that_torch_sees_is_named_without_asking_the_driver(monkeypatch: pytest.MonkeyPatch) -> None:
    card = Device("cuda", "NVIDIA H200", memory_bytes=150 * 10**9, precisions=("fp32", "bf16"))
    monkeypatch.setattr(doctor, "find", lambda choice, root: card)
    monkeypatch.setattr(nvidia, "query_driver", lambda root: pytest.fail("the driver was asked"))

    finding = doctor.check_accelerator()

    assert finding.verdict is Verdict.GOOD
    assert finding.found == "NVIDIA H200, 150 GB, bf16"


def test_accelerator_that_does_not_start_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(choice: str, root: Path) -> Device:
        raise AcceleratorError("it does not start", "mend it")

    monkeypatch.setattr(doctor, "find", refuse)

    finding = doctor.check_accelerator()

    assert finding.verdict is Verdict.WRONG
    assert finding.found == "it does not start"
    assert finding.remedy == "mend it"


def test_environment_without_pip_gets_a_uv_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarm.runtime.install_commands.find_spec", lambda name: None)
    monkeypatch.setattr("sys.executable", "/my env/python")

    assert torch_builds.command("cpu").startswith("uv pip install --python '/my env/python' torch==2.16.0+cpu ")


def publish_wheel(index: Path, name: str, version: str, file: str, dependency: str = "") -> None:
    """Put a wheel into a package index made of folders. It installs one file, which holds its name and version."""
    stem = f"{name.replace('-', '_')}-{version}"
    wheel_name = f"{stem}-py3-none-any.whl"
    metadata = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"
    if dependency:
        metadata += f"Requires-Dist: {dependency}\n"

    write_file(index / name, "index.html", f'<a href="{wheel_name}">{stem}</a>')
    with zipfile.ZipFile(index / name / wheel_name, "w") as wheel:
        wheel.writestr(file, stem)
        wheel.writestr(f"{stem}.dist-info/METADATA", metadata)
        wheel.writestr(f"{stem}.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{stem}.dist-info/RECORD", "")


def publish_torch(index: Path, version: str, cudnn: str) -> None:
    """Publish a stand-in for torch and its cuDNN. Like the real ones, all cuDNN packages install the same file."""
    publish_wheel(index, "torch", version, file="torch/version", dependency=cudnn)
    publish_wheel(index, cudnn, "9", file="nvidia/cudnn")


@LONG
def test_pip_really_replaces_a_build_of_the_same_version(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The suggested commands lead from PyPI's build to CUDA 12 and back, with real pip and stand-in wheels."""
    publish_torch(tmp_path / "pypi", "2.16.0", cudnn="nvidia-cudnn-cu13")
    publish_torch(tmp_path / "cu126", "2.13.0+cu126", cudnn="nvidia-cudnn-cu12")
    publish_torch(tmp_path / "cu132", "2.16.0+cu132", cudnn="nvidia-cudnn-cu13")

    # Make an empty environment that borrows this one's pip, and let the commands refer to it and to those indexes.
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "an env"], check=True)
    (site_packages,) = tmp_path.glob("an env/lib/*/site-packages")
    (site_packages / "pip").symlink_to(Path(torch_builds.find_spec("pip").origin).parent)
    monkeypatch.setattr("sys.executable", str(tmp_path / "an env/bin/python"))
    monkeypatch.setattr(torch_builds, "_INDEX", tmp_path.as_uri())
    monkeypatch.setattr(torch_builds, "distributions", partial(torch_builds.distributions, path=[str(site_packages)]))

    def install(command: str) -> tuple[str, str]:
        """Run the command, and return which torch and which cuDNN are installed then."""
        without_user_settings = {"PIP_CONFIG_FILE": os.devnull, "PIP_DISABLE_PIP_VERSION_CHECK": "1"}
        subprocess.run(command, shell=True, env=without_user_settings, check=True, capture_output=True)
        return (site_packages / "torch/version").read_text(), (site_packages / "nvidia/cudnn").read_text()

    from_pypi = f"'{sys.executable}' -m pip install torch==2.16.0 --index-url {tmp_path.as_uri()}/pypi"
    assert install(from_pypi) == ("torch-2.16.0", "nvidia_cudnn_cu13-9")
    assert install(torch_builds.command("cu126")) == ("torch-2.13.0+cu126", "nvidia_cudnn_cu12-9")
    assert install(torch_builds.command("cu132")) == ("torch-2.16.0+cu132", "nvidia_cudnn_cu13-9")
