"""Shared tools of all benchmarks: repeating measurements, taking medians, describing the machine and writing results.

A measurement yields one `Sample` for each repetition. `summarise` turns the samples into a result, whose type declares
and explains the figures. `show` and `save` write a document of results, together with the commit that was measured.

The package `workers` runs the processes of the *engines*, which are the systems under test, such as Tapestry and
hivemind. `report.py` makes tables and plots. This file must stay quick to import, because the help of `tapestry bench`
loads it.
"""

import os
import platform
import re
import subprocess
import sys
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache
from importlib import metadata
from pathlib import Path
from statistics import median
from typing import Any

import msgspec
import rich

from swarm.errors import TapestryError, UsageError
from swarm.node.lifecycle import cgroup

ELEMENTS_PER_MB = 250_000
"""Sizes on the command line count float32 vectors in units of 10^6 bytes."""
UNKNOWN = "unknown"
_NOT_CODE = (":!benchmarks/results", ":!docs", ":!*.md")
"""Git pathspecs that exclude the files whose changes cannot affect a measurement."""

ProgressLog = Callable[[str], None]
"""Reports one line of progress to the user."""
Sample = Mapping[str, float]
"""The figures of one repetition, by their names in the result."""
RunRound = Callable[[int], Sample | None]
"""Runs the round with the given number, counted from 1. It returns None if the round was incomplete."""
Spread = dict[str, tuple[float, float]]
"""The minimum and maximum of each figure over the repetitions."""
AnyDocument = msgspec.Struct | Mapping[str, object]


class BenchError(TapestryError):
    """A benchmark could not be finished. The message names the peer and the cause."""


class Machine(msgspec.Struct, frozen=True, kw_only=True):
    """A description of the machine that is detailed enough to tell whether two measurements can be compared."""

    cpu: str
    cores: int
    memory_bytes: int
    kernel: str
    python: str
    packages: dict[str, str]
    """The version of each library that the figures depend on."""
    load_1m: float
    """The load average in the minute before the benchmark. Above a few tenths, other programs were running."""

    def __str__(self) -> str:
        return f"{self.cpu}, {self.cores} cores, load {self.load_1m:.2f} before the start"


def fingerprint() -> Machine:
    """Describe this machine and its current load. Call it before measuring."""
    current_commit()  # cache the commit now, because the checkout may change during a long measurement
    cpuinfo = Path("/proc/cpuinfo")
    description = cpuinfo.read_text(encoding="utf-8") if cpuinfo.exists() else ""  # macOS has no such file
    model = re.search(r"(?m)^(?:model name|Model|cpu model)\s*:(.*)", description)
    packages = ("torch", "numpy") if sys.platform == "win32" else ("torch", "numpy", "hivemind", "uvloop")
    return Machine(
        cpu=model[1].strip() if model else platform.machine(),  # Arm kernels give no model name
        cores=os.cpu_count() or 1,
        memory_bytes=cgroup.memory().total_bytes,
        kernel=f"{platform.system()} {platform.release()} {platform.machine()}",
        python=platform.python_version(),
        packages={name: metadata.version(name) for name in packages},
        load_1m=0.0 if sys.platform == "win32" else os.getloadavg()[0],  # Windows keeps no load average
    )


def available_memory_bytes() -> int:
    """Return the memory that new programs could use without swapping, within this container's limit."""
    return cgroup.memory().free_bytes()


def commit_of(root: Path) -> str:
    """Return the commit that is checked out in `root`, with `-dirty` if code has changed, or `UNKNOWN` without git."""

    def git(*arguments: str) -> str:
        # With --git-dir, a package that is installed inside another project does not report that project's commit.
        command = ["git", "--no-optional-locks", "--git-dir=.git", *arguments]
        return subprocess.run(command, cwd=root, capture_output=True, text=True, check=True).stdout.strip()

    try:
        changes = git("status", "--porcelain", "--untracked-files=no", "--", *_NOT_CODE)
        short_hash = git("rev-parse", "--short=7", "HEAD")
        return f"{short_hash}-dirty" if changes else short_hash
    except OSError, subprocess.CalledProcessError:
        return UNKNOWN


@cache
def current_commit() -> str:
    """Return the commit of the running code, as of the first call."""
    return commit_of(Path(__file__).parents[1])


@dataclass
class Rounds:
    """The rounds of one engine after its warm-up."""

    samples: list[Sample] = field(default_factory=list[Sample])
    incomplete: int = 0
    """The number of further rounds that gave no sample."""


def take_turns(
    plays: Mapping[str, RunRound], progress: str, *, rounds: int, warm_up: int, notify: ProgressLog
) -> dict[str, Rounds]:
    """Run one round of each engine in turn, until each has completed `rounds` rounds after the warm-up.

    A machine's speed drifts, and taking turns lets that affect all engines alike.

    Args:
        plays: The function that runs a round, for each engine's name.
        progress: A format string that describes a sample.

    Raises:
        BenchError: An engine had more incomplete rounds than `rounds`.
    """
    results = {name: Rounds() for name in plays}
    round_number = 0
    while True:
        unfinished = [name for name in plays if len(results[name].samples) < rounds]
        if not unfinished:
            return results
        round_number += 1
        is_warm_up = round_number <= warm_up

        for name in unfinished:
            result = results[name]
            sample = plays[name](round_number)
            title = "warm-up" if is_warm_up else f"round {len(result.samples) + 1}/{rounds}"
            outcome = "incomplete, not every peer was averaged" if sample is None else progress.format_map(sample)
            notify(f"{name}: {title}: {outcome}")
            if is_warm_up:
                continue

            if sample is None:
                result.incomplete += 1
            else:
                result.samples.append(sample)
            if result.incomplete > rounds:
                raise BenchError(f"{name}: only {len(result.samples)} of {round_number - warm_up} rounds were complete")


def median_of(samples: Sequence[Sample], name: str) -> float:
    """Return the median of one figure."""
    return median(sample[name] for sample in samples)


def spread(samples: Sequence[Sample], *names: str) -> Spread:
    """Return the minimum and maximum of the named figures, or of all figures if none is named."""
    ranges: Spread = {}
    for name in names or samples[0]:
        values = [float(sample[name]) for sample in samples]
        ranges[name] = (min(values), max(values))
    return ranges


def summarise[Result: msgspec.Struct](kind: type[Result], samples: Sequence[Sample], **fixed_fields: Any) -> Result:
    """Build a result from `fixed_fields`. Every other field is the median of the figure of that name."""
    medians: dict[str, float] = {}
    for result_field in msgspec.structs.fields(kind):
        name = result_field.name
        keeps_default = not result_field.required and name not in samples[0]
        if name in fixed_fields or keeps_default:
            continue
        value = median_of(samples, name)
        medians[name] = round(value) if result_field.type is int else float(value)
    return kind(**medians, **fixed_fields)


def to_json(document: AnyDocument) -> str:
    """Format a document as JSON, with the commit as its first field. A document that names a commit keeps it."""
    fields = {"commit": current_commit(), **msgspec.to_builtins(document)}
    return msgspec.json.format(msgspec.json.encode(fields)).decode()


def show(document: AnyDocument, for_people: Iterable[object], *, as_json: bool) -> None:
    """Print either the document as JSON, or the lines and tables in `for_people`."""
    if as_json:
        print(to_json(document))
        return
    for item in for_people:
        if isinstance(item, str):
            print(item)  # rich would take square brackets for markup
        else:
            rich.print(item)


def make_out_folder(folder: Path | None) -> None:
    """Create the folder of `--out`, if there is one, so that a bad one is refused before a long measurement."""
    if folder is not None:
        with _writing_into(folder):
            folder.mkdir(parents=True, exist_ok=True)


def save(folder: Path, name: str, document: AnyDocument, plot: bytes | None = None) -> None:
    """Write NAME.json, and NAME.png if there is a plot, into the folder of `--out`."""
    with _writing_into(folder):
        folder.mkdir(parents=True, exist_ok=True)
        (folder / f"{name}.json").write_text(to_json(document) + "\n", encoding="utf-8")
        if plot is not None:
            (folder / f"{name}.png").write_bytes(plot)


@contextmanager
def _writing_into(folder: Path) -> Generator[None]:
    """Turn an error of the file system into a `UsageError` about `--out`."""
    try:
        yield
    except OSError as error:
        raise UsageError(f"--out: cannot write into {folder} ({error.strerror}): name another folder") from None


def print_progress(line: str) -> None:
    """Print progress on stderr, so that stdout holds only the result."""
    print(line, file=sys.stderr)
