"""Checks of the machine alone: nothing here uses a network."""

import ctypes
import resource
import shutil
import tempfile
from importlib.machinery import EXTENSION_SUFFIXES
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

import swarm
from peers.machine.accelerator import Choice
from peers.tools.doctor.accelerator import accelerator
from peers.tools.doctor.finding import Finding, good, note, wrong
from swarm.node.lifecycle import cgroup

MIN_MEMORY_BYTES = 2 * 10**9
"""Enough for a node, a trainer with torch imported, and the pilot's model."""
MIN_FREE_DISK_BYTES = 2 * 10**9
MIN_DESCRIPTORS = 1024
_TIMEX_BYTES = 256
_TIME_ERROR = 5
"""Return value of adjtimex(2) for a clock that is not synchronised."""


def all_findings(state: Path, choice: Choice = "auto") -> list[Finding]:
    """Every check of the machine. Problems appear in the order in which a person would mend them."""
    return [libraries(), codec_loops(), memory(), disk(state), descriptors(), clock_keeping(), accelerator(choice)]


def libraries() -> Finding:
    """Whether torch and hivemind are installed. hivemind brings p2pd."""
    found: list[str] = []
    for name in ("torch", "hivemind"):
        try:
            found.append(f"{name} {version(name)}")
        except PackageNotFoundError:
            return wrong("libraries", f"{name} is not installed", "run `make setup` in Tapestry's folder")
    return good("libraries", ", ".join(found))


def codec_loops() -> Finding:
    """Whether `swarm/vector/_kernels.c` was compiled at installation. Looks for the file and imports nothing."""
    folder = Path(swarm.__file__).parent / "vector"
    if any((folder / f"_kernels{suffix}").exists() for suffix in EXTENSION_SUFFIXES):
        return good("codec", "its loops are compiled")
    remedy = "install a C compiler and Python's headers (apt-get install gcc python3-dev), then `make clean setup`"
    return note("codec", "its loops run in torch, which takes about twice the processor time", remedy)


def memory() -> Finding:
    """Whether enough memory is free, within the limit of this container or service if it has one."""
    try:
        return memory_of(*cgroup.memory())
    except OSError:
        return note("memory", "this system does not say how much is free", "")


def memory_of(available_bytes: int, total_bytes: int, left_bytes: int | None = None) -> Finding:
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


def disk(state: Path) -> Finding:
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
    return note("disk", found, "checkpoints are two states of 8 bytes a parameter: choose a larger disk with --state")


def descriptors() -> Finding:
    """Whether enough open files are allowed: a peer needs two lanes and a few streams per partner, and files."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    found = f"{soft} open files are allowed"
    if soft == resource.RLIM_INFINITY or soft >= MIN_DESCRIPTORS:
        return good("open files", found)
    return note("open files", found, f"run `ulimit -n {min(hard, 65536)}` first, or raise LimitNOFILE of the service")


def clock_keeping() -> Finding:
    """Whether the kernel knows of a program that keeps the clock right."""
    try:
        state = ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(_TIMEX_BYTES))  # zeros: asks, changes nothing
    except (AttributeError, OSError):
        return note("clock keeping", "this system does not say", "")
    if 0 <= state < _TIME_ERROR:
        return good("clock keeping", "something keeps this machine's clock right")
    remedy = "`timedatectl set-ntp true`; in a container or a virtual machine the host may do it unseen"
    return note("clock keeping", "the kernel knows of nothing that keeps the clock right", remedy)
