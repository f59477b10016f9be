"""Checks of the machine alone: nothing here uses a network."""

import ctypes
import resource
import shutil
import sys
import tempfile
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
from peers.tools.doctor.finding import Finding, good, note, wrong
from swarm.errors import NetworkError
from swarm.net.tcp.port import check_free
from swarm.node.lifecycle import cgroup

_CHECK = "accelerator"
MIN_MEMORY_BYTES = 2 * 10**9
"""Enough for a node, a trainer with torch imported, and the pilot's model."""
MIN_FREE_DISK_BYTES = 2 * 10**9
MIN_DESCRIPTORS = 1024
_TIMEX_BYTES = 256
_TIME_ERROR = 5
"""Return value of adjtimex(2) for a clock that is not synchronised."""


def check_accelerator(choice: DeviceChoice = "auto", root: Path = Path("/")) -> Finding:
    """The device that a trainer would compute on, or the reason why it cannot use an accelerator."""
    try:
        device = find(choice, root=root)
    except AcceleratorError as error:
        return wrong(_CHECK, error.found, error.remedy)
    found = f"{device.name}, {device.memory_bytes / 1e9:.0f} GB, {device.precision}"
    if device.kind != "cpu" or choice == "cpu":
        return good(_CHECK, found)
    if device.warning and not has_nvidia_card(root):
        return note(_CHECK, found, device.warning)
    return _without_device_files(found, root)


def _without_device_files(cpu: str, root: Path) -> Finding:
    """The CPU trains. There may be a card all the same, whose driver is missing or broken."""
    driver, installed = nvidia.query_driver(root), torch_builds.installed()
    # A container without a GPU sees its host's kernel module, and lacks the library.
    if driver.problem not in (None, "no_library"):
        found = f"torch sees no CUDA device, and NVIDIA's driver fails ({driver.error})"
        return note(_CHECK, found, driver.restart_remedy or NVIDIA_REMEDY)
    if driver.cards:
        found = f"torch sees no CUDA device, though the driver reports {', '.join(card.name for card in driver.cards)}"
        remedy = nvidia.remedy(driver, installed.get("CUDA"))
        return note(_CHECK, found, remedy or "run `nvidia-modprobe -u -c 0` as root, which makes its device files")
    found = f"none: the CPU trains ({cpu})"
    if has_nvidia_card(root):
        return note(_CHECK, f"{found}; an NVIDIA card is built in, but has no device file", NO_DRIVER_REMEDY)
    hints = ["`tapestry bench` says how fast"]
    if (root / "dev/dxg").exists():  # WSL2 has this file with every kind of graphics
        hints.append(f"for a Radeon card, install torch's ROCm build with `{torch_builds.command(torch_builds.ROCM)}`")
        hints.append(f"for an Intel Arc, its XPU build with `{torch_builds.command(torch_builds.XPU)}`")
    elif installed and sys.platform == "linux":
        hints.append(f"torch's smaller CPU build is enough: `{torch_builds.command(torch_builds.CPU)}`")
    return note(_CHECK, found, "; ".join(hints))


def all_findings(state: Path, choice: DeviceChoice = "auto") -> list[Finding]:
    """Every check of the machine. Problems appear in the order in which a person would mend them."""
    return [
        check_libraries(),
        check_codec_loops(),
        check_memory(),
        check_disk(state),
        check_descriptors(),
        check_clock_sync(),
        check_accelerator(choice),
    ]


def check_libraries() -> Finding:
    """Whether torch and hivemind are installed. hivemind brings p2pd."""
    found: list[str] = []
    for name in ("torch", "hivemind"):
        try:
            found.append(f"{name} {version(name)}")
        except PackageNotFoundError:
            return wrong("libraries", f"{name} is not installed", "run `make setup` in Tapestry's folder")
    return good("libraries", ", ".join(found))


def check_codec_loops() -> Finding:
    """Whether `swarm/vector/_kernels.c` was compiled at installation. Looks for the file and imports nothing."""
    folder = Path(swarm.__file__).parent / "vector"
    if any((folder / f"_kernels{suffix}").exists() for suffix in EXTENSION_SUFFIXES):
        return good("codec", "its loops are compiled")
    again = "`make clean setup`"
    if Path(sys.prefix, "uv-receipt.toml").exists():
        again = "repeat your line as `uv tool install --no-cache --reinstall-package tapestry-swarm ...`"
    remedy = f"install a C compiler and Python's headers (apt-get install gcc python3-dev), then {again}"
    return note("codec", "its loops run in torch, which takes about twice the processor time", remedy)


def check_memory() -> Finding:
    """Whether enough memory is free, within the limit of this container or service if it has one."""
    try:
        return judge_memory(*cgroup.memory())
    except OSError:
        return note("memory", "this system does not say how much is free", "")


def judge_memory(available_bytes: int, total_bytes: int, left_bytes: int | None = None) -> Finding:
    """The finding for this much memory. `left_bytes`: rest of a container's or service's limit; None without one."""
    found = f"{available_bytes / 1e9:.1f} of {total_bytes / 1e9:.1f} GB are free"
    needed = f"a peer needs {MIN_MEMORY_BYTES / 1e9:.0f} GB and more"
    if left_bytes is not None and left_bytes < available_bytes:
        found += f", and {left_bytes / 1e9:.1f} GB are left within the limit of this container or service"
        if left_bytes < MIN_MEMORY_BYTES:
            return wrong("memory", found, f"{needed}: raise the limit (`docker run --memory`, MemoryMax=)")
    if available_bytes >= MIN_MEMORY_BYTES:
        return good("memory", found)
    return wrong("memory", found, f"{needed}: end other programs")


def check_disk(state: Path) -> Finding:
    """Whether the state folder can be written and has room. For a missing folder, the nearest one above it counts."""
    place = next(folder for folder in (state, *state.absolute().parents) if folder.is_dir())
    try:
        with tempfile.TemporaryFile(dir=place):
            free_bytes = shutil.disk_usage(place).free
    except OSError as error:
        return wrong("disk", f"{place} cannot be written: {error.strerror}", "choose another folder with --state")
    found = f"{free_bytes / 1e9:.1f} GB are free in {place}"
    if free_bytes >= MIN_FREE_DISK_BYTES:
        return good("disk", found)
    return note("disk", found, "two checkpoints take 4 to 8 bytes a parameter each: choose a larger disk with --state")


def check_descriptors() -> Finding:
    """Whether enough open files are allowed: a peer needs two lanes and a few streams per partner, and files."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    found = f"{soft} open files are allowed"
    if soft == resource.RLIM_INFINITY or soft >= MIN_DESCRIPTORS:
        return good("open files", found)
    return note("open files", found, f"run `ulimit -n {min(hard, 65536)}` first, or raise LimitNOFILE of the service")


def check_clock_sync() -> Finding:
    """Whether the kernel knows of a program that keeps the clock right."""
    try:
        state = ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(_TIMEX_BYTES))  # zeros: asks, changes nothing
    except (AttributeError, OSError):
        return note("clock keeping", "this system does not say", "")
    if 0 <= state < _TIME_ERROR:
        return good("clock keeping", "something keeps this machine's clock right")
    remedy = "`timedatectl set-ntp true`; in a container or a virtual machine the host may do it unseen"
    return note("clock keeping", "the kernel knows of nothing that keeps the clock right", remedy)


def check_ports(listen: Sequence[Multiaddr]) -> Finding:
    """Whether a peer can listen on these ports. Each is bound and released at once; the first fault is named."""
    try:
        check_free(listen)
    except NetworkError as error:
        remedy = "`ss -ltnp` names the program that has a port; ports below 1024 need root or CAP_NET_BIND_SERVICE"
        return wrong("ports", str(error), remedy)
    return good("ports", f"{', '.join(map(str, listen))} can be listened on")
