"""`make setup` installs the build of torch that suits the machine, which consists of fake files here."""

import subprocess
import sys
from importlib.metadata import packages_distributions, requires
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from scripts import install_torch
from tests.paths import ROOT
from tests.simulated_device.nvml import NvmlCard, SimulatedNvml
from tests.unit.peers.machine.fake_machine import (
    INTEL_VENDOR,
    NVIDIA_VENDOR,
    add_pci_device,
    create_files,
    write_file,
)

PYPI = None


@pytest.fixture(autouse=True)
def on_a_linux_pc(nvml: SimulatedNvml, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.platform", "linux")
    monkeypatch.setattr("platform.machine", lambda: "x86_64")
    monkeypatch.setattr("shutil.which", lambda name: None)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)


def chosen_build(root: Path) -> str | None:
    build, _ = install_torch.choose_build(root)
    return build


@pytest.mark.parametrize(
    ("capabilities", "driver", "build"),
    [
        pytest.param([89], "580.65.06", PYPI, id="RTX 4090"),
        pytest.param([89], "535.261.03", "cu126", id="RTX 4090 with an older driver"),
        pytest.param([61], "580.65.06", "cu126", id="GTX 1080"),
        pytest.param([89, 61], "580.65.06", "cu126", id="both"),
        pytest.param([120], "570.86.16", PYPI, id="RTX 5090, which needs a newer driver"),
    ],
)
def test_nvidia_cards_and_their_driver_choose_the_cuda_version(
    tmp_path: Path, nvml: SimulatedNvml, capabilities: list[int], driver: str, build: str | None
) -> None:
    cards = [NvmlCard(uuid=f"GPU-{capability}", capability=capability) for capability in capabilities]
    nvml.show(*cards, version=driver)

    assert chosen_build(create_files(tmp_path, "dev/nvidia0")) == build


def test_an_amd_card_gets_rocm(tmp_path: Path) -> None:
    write_file(tmp_path, "sys/class/drm/card0/device/mem_info_vram_total", str(16 * 2**30))

    assert chosen_build(create_files(tmp_path, "dev/kfd")) == "rocm7.2"


@pytest.mark.parametrize(("address", "build"), [("0000:03:00.0", "xpu"), ("0000:00:02.0", "cpu")])
def test_an_intel_card_gets_xpu_unless_it_is_integrated(tmp_path: Path, address: str, build: str) -> None:
    add_pci_device(tmp_path, address, INTEL_VENDOR)

    assert chosen_build(create_files(tmp_path, "dev/dri/renderD128")) == build


def test_a_card_without_a_driver_gets_cuda(tmp_path: Path) -> None:
    add_pci_device(tmp_path, "0000:01:00.0", NVIDIA_VENDOR)

    assert chosen_build(tmp_path) == PYPI


def test_the_login_node_of_a_cluster_gets_cuda(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shutil.which", {"sbatch": "/usr/bin/sbatch"}.get)

    assert chosen_build(tmp_path) == PYPI


@pytest.mark.parametrize("failures", range(4))
def test_pips_own_sources_come_first_then_pytorchs_index_and_then_the_default_build(
    monkeypatch: pytest.MonkeyPatch, failures: int
) -> None:
    last_arguments: list[str] = []

    def pip_install(*arguments: str, hide_errors: bool = False) -> bool:
        last_arguments.append(arguments[-1])
        return len(last_arguments) > failures

    monkeypatch.setattr(install_torch, "pip_install", pip_install)

    assert install_torch.install_build("cpu") == (failures < 3)
    attempts = ["torch==2.16.0+cpu", "https://download.pytorch.org/whl/cpu", "torch==2.16.0"]
    assert last_arguments == attempts[: failures + 1]


def test_detection_imports_only_the_packages_that_are_installed_before_it() -> None:
    code = (
        "import sys; before = set(sys.modules); import peers.machine.drivers;"
        "print(*(name for name in set(sys.modules) - before if sys.modules[name]))"  # hidden packages are None
    )
    modules = subprocess.check_output([sys.executable, "-c", code], cwd=ROOT, text=True).split()
    providers = packages_distributions()
    imported = {canonicalize_name(name) for module in modules for name in providers.get(module, ())}

    installed = {"tapestry-swarm", *install_torch.DETECTION_PACKAGES}
    for package in install_torch.DETECTION_PACKAGES:
        needed = map(Requirement, requires(package) or ())
        installed |= {canonicalize_name(one.name) for one in needed if not one.marker or one.marker.evaluate()}
    assert imported <= installed
