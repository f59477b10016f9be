"""Repeats measurements, reduces them to medians, describes the machine, and writes results, for all benchmarks.

A measurement yields a `Sample` for each repetition. `summarise` turns the samples into a result, whose type declares and
explains the figures. `show` and `save` write a document of results with the commit of the code that was measured.

`workers/` runs the processes of engines under test, and `report.py` has the tables and plots. This file stays quick to
import, because `tapestry --help` loads it.
"""

import os
import platform
import re
import subprocess
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from importlib import metadata
from pathlib import Path
from statistics import median
from typing import Any, TypeVar

import msgspec
import rich

from swarm.errors import TapestryError, UsageError
from swarm.node.lifecycle import cgroup

ELEMENTS_PER_MB = 250_000
"""Sizes on the command line are of float32 vectors, in 10^6 bytes."""
UNKNOWN = "unknown"
_NOT_CODE = (":!benchmarks/results", ":!docs", ":!*.md")

ProgressLog = Callable[[str], None]
Sample = Mapping[str, float]
"""The figures of one repetition, by their names in the result."""
RunRound = Callable[[int], Sample | None]
"""Plays the round with this number, counted from 1. Returns None if the round was incomplete."""
Spread = dict[str, tuple[float, float]]
"""The least and the greatest value of figures over the repetitions."""
AnyDocument = msgspec.Struct | Mapping[str, object]
_Result = TypeVar("_Result", bound=msgspec.Struct)


class BenchError(TapestryError):
    """A bench could not be finished; the message names the peer and the cause."""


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
    current_commit()  # read before the measurement, during which the checkout may move on
    cpuinfo = Path("/proc/cpuinfo")
    description = cpuinfo.read_text() if cpuinfo.exists() else ""  # macOS has no such file
    model = re.search(r"(?m)^(?:model name|Model|cpu model)\s*:(.*)", description)
    return Machine(
        cpu=model[1].strip() if model else platform.machine(),  # Arm kernels give no model name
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
def current_commit() -> str:
    """The commit of the running code, as of the first call."""
    return commit_of(Path(__file__).parents[1])


@dataclass
class Rounds:
    """The rounds of one engine after its warm-up."""

    samples: list[Sample] = field(default_factory=list[Sample])
    incomplete: int = 0
    """Further rounds that gave no sample."""


def take_turns(
    plays: Mapping[str, RunRound], progress: str, *, rounds: int, warm_up: int, say: ProgressLog
) -> dict[str, Rounds]:
    """Play one round of each engine in turn, until each has so many complete `rounds` after the warm-up.

    A machine's speed drifts, and taking turns lets that affect all engines alike.

    Args:
        progress: A format string for a sample.

    Raises:
        BenchError: An engine had more incomplete rounds than `rounds`.
    """
    played = {name: Rounds() for name in plays}
    index = 0
    while unfinished := [name for name in plays if len(played[name].samples) < rounds]:
        index += 1
        for name in unfinished:
            so_far = played[name]
            sample = plays[name](index)
            title = "warm-up" if index <= warm_up else f"round {len(so_far.samples) + 1}/{rounds}"
            outcome = "incomplete, not every peer was averaged" if sample is None else progress.format_map(sample)
            say(f"{name}: {title}: {outcome}")
            if index <= warm_up:
                continue
            if sample is None:
                so_far.incomplete += 1
            else:
                so_far.samples.append(sample)
            if so_far.incomplete > rounds:
                raise BenchError(f"{name}: only {len(so_far.samples)} of {index - warm_up} rounds were complete")
    return played


def median_of(samples: Sequence[Sample], name: str) -> float:
    return median(sample[name] for sample in samples)


def spread(samples: Sequence[Sample], *names: str) -> Spread:
    """The spread of these figures, or of all."""
    columns = {name: [float(sample[name]) for sample in samples] for name in names or samples[0]}
    return {name: (min(values), max(values)) for name, values in columns.items()}


def summarise(kind: type[_Result], samples: Sequence[Sample], **given: Any) -> _Result:
    """A result with the `given` fields. Each other field is the median of the samples' figure of that name."""
    others = (
        one
        for one in msgspec.structs.fields(kind)
        if one.name not in given and (one.required or one.name in samples[0])
    )
    medians = {one.name: (round if one.type is int else float)(median_of(samples, one.name)) for one in others}
    return kind(**medians, **given)


def to_json(document: AnyDocument) -> str:
    """The document, with `current_commit` as its first field. A document that names its own commit keeps it."""
    return msgspec.json.format(
        msgspec.json.encode({"commit": current_commit(), **msgspec.to_builtins(document)})
    ).decode()


def show(document: AnyDocument, for_people: Iterable[object], *, as_json: bool) -> None:
    """Prints either the document, or its lines and tables."""
    for one in [to_json(document)] if as_json else for_people:
        (print if isinstance(one, str) else rich.print)(one)


def save(folder: Path | None, name: str = "", document: AnyDocument | None = None, plot: bytes = b"") -> None:
    """Writes NAME.json and NAME.png into the folder of `--out`, if there is one.

    A long benchmark first calls it without a document, so that a bad folder does not cost the measurement.

    Raises:
        UsageError: the folder cannot be written.
    """
    if folder is None:
        return
    try:
        folder.mkdir(parents=True, exist_ok=True)
        if document is not None:
            (folder / f"{name}.json").write_text(to_json(document) + "\n", encoding="utf-8")
        if plot:
            (folder / f"{name}.png").write_bytes(plot)
    except OSError as error:
        raise UsageError(f"--out: cannot write into {folder} ({error.strerror}): name another folder") from None


def say(line: str) -> None:
    """Prints progress on stderr, so that stdout holds only the result."""
    print(line, file=sys.stderr)
