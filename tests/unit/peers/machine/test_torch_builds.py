"""The build of torch that `doctor` and `join` name, on machines made of stand-in files and a simulated NVML."""

import os
import re
import subprocess
import sys
import zipfile
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from importlib.machinery import ModuleSpec
from pathlib import Path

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
from tests.unit.peers.machine.fake_machine import refused

CAPABILITIES = {"K80": 37, "GTX 980": 52, "P100": 60, "GTX 1080": 61, "V100": 70, "T4": 75}
CAPABILITIES |= {"Orin": 87, "RTX 4090": 89, "H100": 90, "RTX 5090": 120}
CPU = {}
CUDA_12 = {"cuda": "12.6"}
CUDA_13 = {"cuda": "13.0"}
ROCM = {"hip": "7.2.53211"}
XPU = {"xpu": "20250302"}
MODULE = "NVRM version: NVIDIA UNIX x86_64 Kernel Module  {}  Tue May 13 2025\nGCC version:  gcc version 12.2.0\n"


class Machine:
    def __init__(self, root: Path, nvml: SimulatedNvml, monkeypatch: pytest.MonkeyPatch) -> None:
        self.root = root
        self.nvml = nvml
        self.torch_says = ""
        specs = {"torch": ModuleSpec("torch", None, origin=str(root / "torch/__init__.py")), "pip": object()}
        monkeypatch.setattr(torch_builds, "find_spec", specs.get)
        monkeypatch.setattr(torch_builds, "distributions", lambda name: ())
        monkeypatch.setattr(doctor, "find", partial(find, attempt=self._attempt))
        monkeypatch.setattr("platform.machine", lambda: "x86_64")
        monkeypatch.setattr("sys.platform", "linux")
        monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)

    def write(self, name: str, text: str = "") -> None:
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text)

    def has_cards(self, names: Sequence[str], driver: str) -> None:
        """Here, drivers before 510 do not tell the compute capability."""
        cards = [
            NvmlCard(uuid=f"GPU-{number}a", name=name, capability=CAPABILITIES[name] if driver >= "510" else None)
            for number, name in enumerate(names)
        ]
        self.nvml.show(*cards, version=driver)

    def has_pci(self, address: str, vendor: str, kind: str = "0x030000") -> None:
        self.write(f"sys/bus/pci/devices/{address}/vendor", f"{vendor}\n")
        self.write(f"sys/bus/pci/devices/{address}/class", f"{kind}\n")

    def examined(self, built: dict[str, str]) -> Finding:
        lines = (f"{name}: Optional[str] = {built.get(name)!r}\n" for name in ("cuda", "hip", "xpu"))
        self.write("torch/version.py", "".join(lines))
        return doctor.check_accelerator(root=self.root)

    def _attempt(self, choice: str) -> SandboxResult:
        return replace(refused(), errors=self.torch_says + refused().errors)


@pytest.fixture
def machine(tmp_path: Path, nvml: SimulatedNvml, monkeypatch: pytest.MonkeyPatch) -> Machine:
    return Machine(tmp_path, nvml, monkeypatch)


def builds_in(remedy: str) -> list[str]:
    start = re.escape(f"`{sys.executable} -m pip install torch==2.13.0+")
    return re.findall(rf"{start}([\w.]+) --index-url https://download\.pytorch\.org/whl/\1`", remedy)


@pytest.mark.parametrize(
    ("cards", "driver", "built", "build", "words"),
    [
        (["GTX 1080"], "580.65.06", CUDA_13, "cu126", "for GTX 1080 (compute capability 6.1)"),
        (["GTX 980"], "535.261.03", CUDA_13, "cu126", ""),
        (["P100"], "550.54.15", CPU, "cu126", ""),
        (["V100", "V100"], "580.65.06", CUDA_13, "cu126", "for V100 (compute capability 7.0) with"),
        (["RTX 4090"], "535.261.03", CUDA_13, "cu126", ""),
        (["T4"], "525.60.13", CPU, "cu126", ""),
        (["RTX 4090"], "580.65.06", CPU, "cu130", ""),
        (["H100"], "595.45.04", ROCM, "cu130", ""),
        (["RTX 5090"], "580.65.06", CUDA_12, "cu130", ""),
        (["RTX 5090"], "570.86.16", CUDA_12, "cu130", "driver 580 or newer"),
        (["RTX 5090"], "575.51.03", CUDA_13, None, "driver 580 or newer"),
        (["T4"], "515.43.04", CUDA_13, None, "driver 580 or newer"),
        (["GTX 1080"], "515.43.04", CUDA_13, "cu126", "driver 580 (under WSL2, in Windows), since 515 is too old"),
        (["GTX 1080"], "470.256.02", CUDA_13, None, "since 470 is too old; then let `tapestry doctor` name the build"),
        (["RTX 4090", "GTX 1080"], "580.65.06", CUDA_13, "cu126", ""),
        (["GTX 1080", "RTX 5090"], "580.65.06", CPU, "cu130", "`export CUDA_VISIBLE_DEVICES=GPU-1a`"),
        (["GTX 1080", "T4", "RTX 5090"], "580.65.06", CUDA_13, None, "`export CUDA_VISIBLE_DEVICES=GPU-2a,GPU-1a`"),
        (["K80"], "510.47.03", CUDA_13, None, "no build of torch 2.13.0 has code for K80"),
        (["Orin"], "540.4.0", CUDA_13, None, "JetPack"),
        (["RTX 4090"], "580.65.06", CUDA_13, None, "restart the machine"),
        (["RTX 4090"], "580.65.06", CUDA_12, None, "restart the machine"),
    ],
)
def test_cards_and_driver_decide_the_cuda_build(
    machine: Machine, cards: list[str], driver: str, built: dict[str, str], build: str | None, words: str
) -> None:
    machine.write("dev/nvidia0")
    machine.has_cards(cards, driver)
    finding = machine.examined(built)
    assert finding.verdict is Verdict.WRONG
    assert builds_in(finding.remedy) == ([build] if build else [])
    assert words in finding.remedy
    assert ("driver 580" in finding.remedy) == ("driver 580" in words or "too old" in words)
    assert ("CUDA_VISIBLE_DEVICES" in finding.remedy) == ("CUDA_VISIBLE_DEVICES" in words)


def test_second_card_without_compiled_kernels_is_noticed(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture
) -> None:
    def probe(choice: str, index: int = 0) -> None:
        if index == 1:
            raise DeviceError("no kernel image is available")

    monkeypatch.setattr(torch.accelerator, "device_count", lambda: 2)
    monkeypatch.setattr(device, "probe", probe)
    monkeypatch.setattr("sys.argv", ["device", "cuda"])
    with pytest.raises(SystemExit):
        device.main()
    assert "no kernel image" in capfd.readouterr().err


def test_a_card_that_the_user_has_hidden_does_not_count(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    machine.write("dev/nvidia0")
    machine.has_cards(["GTX 1080", "RTX 5090"], "580.65.06")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "GPU-0")
    remedy = machine.examined(CUDA_13).remedy
    assert builds_in(remedy) == ["cu126"]
    assert "hide" not in remedy


def test_without_nvml_the_build_is_inferred_from_the_kernel_and_torch(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine.write("dev/nvidia0")
    for driver, builds in (("535.261.03", ["cu126"]), ("580.65.06", [])):
        machine.write("proc/driver/nvidia/version", MODULE.format(driver))
        assert builds_in(machine.examined(CUDA_13).remedy) == builds
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda index: "Tesla V100")
    with pytest.warns(UserWarning) as warned:
        torch.cuda._warn_unsupported_code(0, 70, [75, 80])
    machine.torch_says = f"{warned[0].message}\n"
    assert builds_in(machine.examined(CUDA_13).remedy) == ["cu126"]


@pytest.mark.parametrize("processor", ["x86_64", "aarch64"])
def test_table_of_builds_matches_torch(processor: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("platform.machine", lambda: processor)
    assert torch.__version__.partition("+")[0] == torch_builds.TORCH
    for cuda in nvidia.COMPILED_FOR:
        codes = torch.cuda.PYTORCH_RELEASES_CODE_CC[cuda][processor]
        assert nvidia.COMPILED_FOR[cuda][processor] == codes
        for capability in (35, 61, *torch.cuda.DEVICE_REQUIREMENT):
            runs = any(torch.cuda._code_compatible_with_device(capability, code) for code in codes)
            assert nvidia.has_code(cuda, nvidia.Card("", capability)) == runs, (cuda, capability)


def test_wsl2_has_nvml_outside_the_library_path(machine: Machine) -> None:
    machine.write("dev/dxg")
    machine.write("usr/lib/wsl/lib/libcuda.so.1")
    machine.nvml.library = machine.root / "usr/lib/wsl/lib/libnvidia-ml.so.1"
    machine.has_cards(["RTX 4090"], "560.94")
    assert builds_in(machine.examined(CUDA_13).remedy) == ["cu126"]


AMD_CARD = {"dev/kfd": "", "sys/class/drm/card0/device/mem_info_vram_total": str(2**34)}


@pytest.mark.parametrize(
    ("files", "built", "verdict", "builds", "words"),
    [
        (AMD_CARD, CUDA_13, Verdict.WRONG, ["rocm7.2"], ""),
        (AMD_CARD, ROCM, Verdict.WRONG, [], "`render`"),
        ({"dev/dxg": "", "opt/rocm/lib/librocdxg.so": ""}, CUDA_13, Verdict.WRONG, ["rocm7.2"], ""),
        ({"dev/dxg": ""}, ROCM, Verdict.WRONG, [], "HSA_ENABLE_DXG_DETECTION=1"),
        ({"dev/dxg": ""}, XPU, Verdict.WRONG, [], "Intel's GPU driver in Windows"),
        ({"dev/dxg": ""}, CUDA_13, Verdict.NOTE, ["rocm7.2", "xpu"], "for a Radeon card"),
        ({}, CUDA_13, Verdict.NOTE, ["cpu"], "tapestry bench"),
        ({}, CPU, Verdict.NOTE, [], "tapestry bench"),
    ],
)
def test_right_build_is_suggested_for_amd_wsl2_and_no_gpu(
    machine: Machine, files: dict[str, str], built: dict[str, str], verdict: Verdict, builds: list[str], words: str
) -> None:
    for name, text in files.items():
        machine.write(name, text)
    finding = machine.examined(built)
    assert (finding.verdict, builds_in(finding.remedy)) == (verdict, builds)
    assert words in finding.remedy


def test_an_intel_card_needs_the_xpu_build_and_a_processors_graphics_do_not(machine: Machine) -> None:
    machine.write("dev/dri/renderD128")
    machine.has_pci("0000:00:02.0", "0x8086")
    machine.has_pci("0000:05:00.0", "0x8086", "0x020000")  # a network card
    assert machine.examined(CPU).verdict is Verdict.NOTE
    with_xpu_build = machine.examined(XPU)
    assert with_xpu_build.verdict is Verdict.NOTE
    assert "the CPU trains, because an integrated" in with_xpu_build.remedy
    machine.has_pci("0000:03:00.0", "0x8086")
    assert builds_in(machine.examined(CPU).remedy) == ["xpu"]
    with_card = machine.examined(XPU)
    assert with_card.verdict is Verdict.WRONG
    assert "Level Zero" in with_card.remedy


def test_an_nvidia_card_without_a_driver_is_noticed(machine: Machine) -> None:
    machine.has_pci("0000:01:00.0", "0x10de", "0x030200")
    finding = machine.examined(CUDA_13)
    assert finding.verdict is Verdict.NOTE
    assert "driver 580" in finding.remedy
    assert not builds_in(finding.remedy)


@pytest.mark.parametrize(
    ("cards", "fault", "found", "remedy"),
    [
        ([NvmlCard(name="H100", capability=90), NvmlCard(name="L4")], 0, "the driver reports H100, L4", "+cu130"),
        ([NvmlCard(name="L4", capability=None)], 0, "the driver reports L4", "+cu130"),
        ([], 9, "driver fails (Driver Not Loaded)", "repair NVIDIA's driver"),
        ([], 18, "version mismatch", "restart the machine"),
        ([], "crash", "the process that queries it has failed", "repair NVIDIA's driver"),
        ([], "hang", "driver fails (no answer within 0.1 s)", "restart the machine"),
        ([], 0, "none: the CPU trains", "tapestry bench"),
    ],
)
def test_nvidia_driver_status_is_reported_without_device_files(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, cards: list[NvmlCard], fault: int, found: str, remedy: str
) -> None:
    if fault == "hang":
        monkeypatch.setattr("peers.machine.nvml.TIMEOUT_S", 0.1)
    machine.nvml.show(*cards, fault=fault)
    finding = machine.examined(CPU)
    assert finding.verdict is Verdict.NOTE
    assert finding.found.startswith(("torch sees no CUDA device", "none"))
    assert found in finding.found
    assert remedy in finding.remedy


def test_a_loaded_driver_without_device_files_is_a_problem_if_it_does_not_start(machine: Machine) -> None:
    machine.write("proc/driver/nvidia/version", MODULE.format("580.65.06"))
    finding = machine.examined(CUDA_13)
    assert finding.verdict is Verdict.WRONG
    assert "repair NVIDIA's driver" in finding.remedy
    machine.has_cards(["RTX 4090"], "580.65.06")
    assert "nvidia-modprobe" in machine.examined(CUDA_13).remedy


def test_a_card_that_torch_sees_is_named_without_asking_the_driver(monkeypatch: pytest.MonkeyPatch) -> None:
    card = Device("cuda", "NVIDIA H200", 150 * 10**9, ("fp32", "bf16"))
    monkeypatch.setattr(doctor, "find", lambda choice, root: card)
    monkeypatch.setattr(nvidia, "query_driver", lambda root: pytest.fail("the driver was asked"))
    found = doctor.check_accelerator()
    assert (found.verdict, found.found) == (Verdict.GOOD, "NVIDIA H200, 150 GB, bf16")


def test_accelerator_that_does_not_start_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(choice: str, root: Path) -> Device:
        raise AcceleratorError("it does not start", "mend it")

    monkeypatch.setattr(doctor, "find", refuse)
    found = doctor.check_accelerator()
    assert (found.verdict, found.found, found.remedy) == (Verdict.WRONG, "it does not start", "mend it")


def test_environment_without_pip_gets_a_uv_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarm.runtime.install_commands.find_spec", lambda name: None)
    monkeypatch.setattr("sys.executable", "/my env/python")
    assert torch_builds.command("cpu").startswith("uv pip install --python '/my env/python' torch==2.13.0+cpu ")


def publish(folder: Path, name: str, version: str, file: str, needs: str = "") -> None:
    """Puts a wheel into a package index of folders. Its one file holds its name and version."""
    stem = f"{name.replace('-', '_')}-{version}"
    (folder / name).mkdir(parents=True)
    (folder / name / "index.html").write_text(f'<a href="{stem}-py3-none-any.whl">{stem}</a>')
    with zipfile.ZipFile(folder / name / f"{stem}-py3-none-any.whl", "w") as wheel:
        wheel.writestr(file, stem)
        requires = f"Requires-Dist: {needs}\n" if needs else ""
        wheel.writestr(
            f"{stem}.dist-info/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{requires}"
        )
        wheel.writestr(f"{stem}.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{stem}.dist-info/RECORD", "")


@LONG
def test_pip_really_replaces_a_build_of_the_same_version(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """From PyPI's build to CUDA 12 and back, with real pip and stand-in wheels."""
    for build, local, cuda in (("pypi", "", "cu13"), ("cu126", "+cu126", "cu12"), ("cu130", "+cu130", "cu13")):
        publish(tmp_path / build, "torch", f"2.13.0{local}", "torch/version", f"nvidia-cudnn-{cuda}")
        publish(tmp_path / build, f"nvidia-cudnn-{cuda}", "9", "nvidia/cudnn")
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "an env"], check=True)
    (site,) = tmp_path.glob("an env/lib/*/site-packages")
    (site / "pip").symlink_to(Path(torch_builds.find_spec("pip").origin).parent)
    monkeypatch.setattr("sys.executable", str(tmp_path / "an env/bin/python"))
    monkeypatch.setattr(torch_builds, "_INDEX", tmp_path.as_uri())
    monkeypatch.setattr(torch_builds, "distributions", partial(torch_builds.distributions, path=[str(site)]))

    def files_after(line: str) -> tuple[str, str]:
        alone = {"PIP_CONFIG_FILE": os.devnull, "PIP_DISABLE_PIP_VERSION_CHECK": "1"}
        subprocess.run(line, shell=True, env=alone, check=True, capture_output=True)
        return (site / "torch/version").read_text(), (site / "nvidia/cudnn").read_text()

    from_pypi = f"'{sys.executable}' -m pip install torch==2.13.0 --index-url {tmp_path.as_uri()}/pypi"
    assert files_after(from_pypi) == ("torch-2.13.0", "nvidia_cudnn_cu13-9")
    assert files_after(torch_builds.command("cu126")) == ("torch-2.13.0+cu126", "nvidia_cudnn_cu12-9")
    assert files_after(torch_builds.command("cu130")) == ("torch-2.13.0+cu130", "nvidia_cudnn_cu13-9")
