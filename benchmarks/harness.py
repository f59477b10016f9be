"""What all benchmarks share: the machine and the commit of a measurement, and the printing of its result."""

import os
import platform
import subprocess
import sys
from collections.abc import Callable, Mapping
from functools import cache
from importlib import metadata
from pathlib import Path

import msgspec
import rich

from swarm.errors import TapestryError
from swarm.node.lifecycle import cgroup

UNKNOWN = "unknown"
_NOT_CODE = (":!benchmarks/results", ":!docs", ":!*.md")
Say = Callable[[str], None]


def commit_of(root: Path) -> str:
    """The commit checked out in `root`, with `-dirty` if code has changed since; `UNKNOWN` outside a checkout."""

    def git(*words: str) -> str:
        # With --git-dir, a package that is installed inside another project does not report that project's commit.
        command = ["git", "--no-optional-locks", "--git-dir=.git", *words]
        return subprocess.run(command, cwd=root, capture_output=True, text=True, check=True).stdout.strip()

    try:
        changed = git("status", "--porcelain", "--untracked-files=no", "--", *_NOT_CODE)
        return git("rev-parse", "--short=7", "HEAD") + ("-dirty" if changed else "")
    except (OSError, subprocess.CalledProcessError):
        return UNKNOWN


@cache
def commit() -> str:
    """The commit of the running code, as of the first call."""
    return commit_of(Path(__file__).parents[1])


def to_json(document: msgspec.Struct | Mapping[str, object]) -> str:
    """The document, with `commit` as its first field. A document that names its own commit keeps it."""
    return msgspec.json.format(msgspec.json.encode({"commit": commit(), **msgspec.to_builtins(document)})).decode()


def show(document: msgspec.Struct | Mapping[str, object], *for_people: object, as_json: bool) -> None:
    """Prints either the document, or its lines and tables."""
    for one in [to_json(document)] if as_json else for_people:
        (print if isinstance(one, str) else rich.print)(one)


def say(line: str) -> None:
    """Prints progress on stderr, so that stdout holds only the result."""
    print(line, file=sys.stderr)


class Machine(msgspec.Struct, frozen=True, kw_only=True):
    """Enough to tell whether two measurements can be compared."""

    cpu: str
    cores: int
    memory_bytes: int
    kernel: str
    python: str
    packages: dict[str, str]
    """Version of each library that the figures depend on."""
    load_1m: float
    """Load average over the last minute before the bench; above a few tenths, other programs were at work."""

    def __str__(self) -> str:
        return f"{self.cpu}, {self.cores} cores, load {self.load_1m:.2f} before the start"


def fingerprint() -> Machine:
    commit()  # read before the measurement, during which the checkout may move on
    return Machine(
        cpu=_cpu_model(Path("/proc/cpuinfo").read_text()),
        cores=os.cpu_count() or 1,
        memory_bytes=cgroup.memory().total_bytes,
        kernel=f"{platform.system()} {platform.release()} {platform.machine()}",
        python=platform.python_version(),
        packages={name: metadata.version(name) for name in ("torch", "numpy", "hivemind", "uvloop")},
        load_1m=os.getloadavg()[0],
    )


def available_memory_bytes() -> int:
    """Memory that new programs could use without swapping, by the kernel's estimate and this container's limit."""
    return cgroup.memory().free_bytes()


def _cpu_model(cpuinfo: str) -> str:
    for line in cpuinfo.splitlines():
        name, _, value = line.partition(":")
        if name.strip() in {"model name", "Model", "cpu model"}:
            return value.strip()
    return platform.machine()  # Arm kernels give no model name


class BenchError(TapestryError):
    """A bench could not be finished; the message names the peer and the cause."""
