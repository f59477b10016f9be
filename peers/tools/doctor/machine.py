"""The checks of `tapestry doctor` that need no network: libraries, memory, disk, clock, accelerator and ports."""

import secrets
import shutil
import sys
from collections.abc import Sequence
from importlib.machinery import EXTENSION_SUFFIXES
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

from multiaddr import Multiaddr

import swarm
from peers.machine import nvidia, torch_builds
from peers.machine.accelerator import DeviceChoice
from peers.machine.discovery import find
from peers.machine.drivers import NO_DRIVER_REMEDY, NVIDIA_REMEDY, AcceleratorError, has_nvidia_card
from peers.tools.doctor import windows
from peers.tools.doctor.finding import Finding, good, note, wrong
from swarm.errors import NetworkError
from swarm.net.tcp.port import check_free
from swarm.node.lifecycle import cgroup
from swarm.platform import desktop
from swarm.platform.files import remove_file
from swarm.platform.machine import is_clock_synchronised, open_file_limits

_ACCELERATOR = "accelerator"
MIN_MEMORY_BYTES = 2 * 10**9
"""Enough for a node, a trainer with torch imported, and the demo's model."""
MIN_FREE_DISK_BYTES = 2 * 10**9
MIN_DESCRIPTORS = 1024
_SUGGESTED_DESCRIPTORS = 65536


def all_findings(state: Path, choice: DeviceChoice = "auto") -> list[Finding]:
    """Run the checks of this machine, in the order in which a person would fix their problems."""
    system_findings = windows.all_findings(state) if desktop.IS_WINDOWS else (check_descriptors(), check_clock_sync())
    return [
        check_libraries(),
        windows.check_kernels() if desktop.IS_WINDOWS else check_codec_loops(),
        check_memory(),
        check_disk(state),
        *system_findings,
        check_accelerator(choice),
    ]


def check_accelerator(choice: DeviceChoice = "auto", root: Path = Path("/")) -> Finding:
    """Report the device that a trainer would compute on, or the reason why it cannot use an accelerator.

    Args:
        root: the root of the file system in which devices and drivers are looked for.
    """
    try:
        device = find(choice, root=root)
    except AcceleratorError as error:
        return wrong(_ACCELERATOR, error.found, error.remedy)
    description = f"{device.name}, {device.memory_bytes / 1e9:.0f} GB, {device.precision}"
    if device.warning and not has_nvidia_card(root):
        return note(_ACCELERATOR, description, device.warning)
    if device.kind != "cpu" or choice == "cpu":
        return good(_ACCELERATOR, description)
    return _explain_cpu_fallback(description, root)


def _explain_cpu_fallback(cpu_description: str, root: Path) -> Finding:
    """Explain why the CPU would train. The machine may still have a card whose driver is missing or broken."""
    # On Windows, `find` has reported any card, so a driver can only be left over from a former one.
    driver = nvidia.Driver() if desktop.IS_WINDOWS else nvidia.query_driver(root)
    installed = torch_builds.installed()
    # A container without a GPU sees its host's kernel module and lacks the library, which is no fault.
    if driver.problem not in (None, "no_library"):
        problem = f"torch sees no CUDA device, and NVIDIA's driver fails ({driver.error})"
        return note(_ACCELERATOR, problem, driver.restart_remedy or NVIDIA_REMEDY)
    if driver.cards:
        cards = ", ".join(card.name for card in driver.cards)
        problem = f"torch sees no CUDA device, though the driver reports {cards}"
        remedy = nvidia.remedy(driver, installed.get("CUDA"))
        return note(
            _ACCELERATOR, problem, remedy or "run `nvidia-modprobe -u -c 0` as root, which makes its device files"
        )

    problem = f"none: the CPU trains ({cpu_description})"
    if has_nvidia_card(root):
        return note(_ACCELERATOR, f"{problem}; an NVIDIA card is built in, but has no device file", NO_DRIVER_REMEDY)
    hints = ["`tapestry bench` says how fast"]
    if (root / "dev/dxg").exists():  # WSL2 has this file with every kind of graphics
        hints.append(f"for a Radeon card, install torch's ROCm build with `{torch_builds.command(torch_builds.ROCM)}`")
        hints.append(f"for an Intel Arc, its XPU build with `{torch_builds.command(torch_builds.XPU)}`")
    elif installed and sys.platform == "linux":
        hints.append(f"torch's smaller CPU build is enough: `{torch_builds.command(torch_builds.CPU)}`")
    return note(_ACCELERATOR, problem, "; ".join(hints))


def check_libraries() -> Finding:
    """Check that torch is installed, and hivemind, which brings the libp2p daemon to all systems but Windows."""
    versions: list[str] = []
    names = ("torch",) if desktop.IS_WINDOWS else ("torch", "hivemind")
    remedy = "install Tapestry again" if desktop.IS_WINDOWS else "run `make setup` in Tapestry's folder"
    for name in names:
        try:
            versions.append(f"{name} {version(name)}")
        except PackageNotFoundError:
            return wrong("libraries", f"{name} is not installed", remedy)
    return good("libraries", ", ".join(versions))


def check_codec_loops() -> Finding:
    """Check that `swarm/vector/_kernels.c` was compiled at installation, without importing it."""
    folder = Path(swarm.__file__).parent / "vector"
    if any((folder / f"_kernels{suffix}").exists() for suffix in EXTENSION_SUFFIXES):
        return good("codec", "its loops are compiled")
    reinstall = "`make clean setup`"
    if Path(sys.prefix, "uv-receipt.toml").exists():
        reinstall = "repeat your line as `uv tool install --no-cache --reinstall-package tapestry-swarm ...`"
    remedy = f"install a C compiler and Python's headers (apt-get install gcc python3-dev), then {reinstall}"
    return note("codec", "its loops run in torch, which takes about twice the processor time", remedy)


def check_memory() -> Finding:
    """Check that enough memory is free, within the limit of this container or service if it has one."""
    try:
        return judge_memory(*cgroup.memory())
    except OSError:
        return note("memory", "this system does not say how much is free", "")


def judge_memory(available_bytes: int, total_bytes: int, left_bytes: int | None = None) -> Finding:
    """Return the finding for this much memory. `left_bytes` is what remains of a container's or service's limit."""
    summary = f"{available_bytes / 1e9:.1f} of {total_bytes / 1e9:.1f} GB are free"
    needed = f"a peer needs {MIN_MEMORY_BYTES / 1e9:.0f} GB and more"
    if left_bytes is not None and left_bytes < available_bytes:
        summary += f", and {left_bytes / 1e9:.1f} GB are left within the limit of this container or service"
        if left_bytes < MIN_MEMORY_BYTES:
            return wrong("memory", summary, f"{needed}: raise the limit (`docker run --memory`, MemoryMax=)")
    if available_bytes >= MIN_MEMORY_BYTES:
        return good("memory", summary)
    return wrong("memory", summary, f"{needed}: end other programs")


def check_disk(state: Path) -> Finding:
    """Check that the state folder, or its nearest existing parent, is writable and has enough free space."""
    folder = next(path for path in (state, *state.absolute().parents) if path.is_dir())
    # On Windows, `tempfile` takes a refusal for a name that is in use, and tries billions of others.
    trial_file = folder / f".tapestry-{secrets.token_hex(4)}"
    try:
        trial_file.touch(exist_ok=False)
        remove_file(trial_file)
        free_bytes = shutil.disk_usage(folder).free
    except OSError as error:
        remedy = "choose another folder with --state"
        if windows.has_controlled_folders():
            remedy = f"Windows' controlled folder access is on, and protects folders such as Documents: {remedy}"
        return wrong("disk", f"{folder} cannot be written: {error.strerror}", remedy)
    summary = f"{free_bytes / 1e9:.1f} GB are free in {folder}"
    if free_bytes >= MIN_FREE_DISK_BYTES:
        return good("disk", summary)
    remedy = "two checkpoints take 4 to 8 bytes a parameter each: choose a larger disk with --state"
    return note("disk", summary, remedy)


def check_descriptors() -> Finding:
    """Check the limit on open files, since a peer needs several connections and streams for each other peer."""
    soft, hard = open_file_limits()
    summary = f"{soft} open files are allowed"
    if soft < 0 or soft >= MIN_DESCRIPTORS:
        return good("open files", summary)
    remedy = f"run `ulimit -n {min(hard, _SUGGESTED_DESCRIPTORS)}` first, or raise LimitNOFILE of the service"
    return note("open files", summary, remedy)


def check_clock_sync() -> Finding:
    """Check that the kernel knows of a program that synchronises the clock."""
    is_synchronised = is_clock_synchronised()
    if is_synchronised is None:
        return note("clock keeping", "this system does not say", "")
    if is_synchronised:
        return good("clock keeping", "something keeps this machine's clock right")
    remedy = "`timedatectl set-ntp true`; in a container or a virtual machine the host may do it unseen"
    return note("clock keeping", "the kernel knows of nothing that keeps the clock right", remedy)


def check_ports(listen: Sequence[Multiaddr]) -> Finding:
    """Check that a peer can listen on these addresses, by binding each for a moment. Reports the first fault."""
    if not listen:
        return good("ports", "none is needed")
    try:
        check_free(listen)
    except NetworkError as error:
        remedy = "`ss -ltnp` names the program that has a port; ports below 1024 need root or CAP_NET_BIND_SERVICE"
        return wrong("ports", str(error), remedy)
    return good("ports", f"{', '.join(map(str, listen))} can be listened on")
