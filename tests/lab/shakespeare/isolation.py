"""Runs an arm with several processes in namespaces of its own, and keeps its result.

The network namespace has only loopback, so no server can be reached from outside, fixed ports are free, and all traffic
is the arm's. The process namespace counts the CPU time of every process, and ends them all with its first one.
"""

import hashlib
import os
import shutil
import subprocess
import sys
import traceback
from importlib import import_module
from pathlib import Path
from typing import Protocol

import msgspec
import torch

from benchmarks.harness import BenchError, print_progress
from benchmarks.scaling.pool import cache_key
from swarm.platform.posix.processes import tie_to_parent
from tests.lab.shakespeare.backport import write_backport
from tests.lab.shakespeare.measuring import Outcome
from tests.lab.shakespeare.recipes import NanoGpt
from tests.lab.shakespeare.task import new_model
from tests.paths import ROOT
from tests.processes.commands import ENVIRONMENT

LIMIT_S = 1800.0
"""The longest that one run may take."""
_JOB_FILE = "job.json"
_OUTCOME_FILE = "outcome.json"
_LOG_FILE = "output.log"
_NAMESPACES = ("unshare", "--net", "--pid", "--mount-proc", "--kill-child")
# hivemind leaves files in /dev/shm if it is killed.
_SET_UP = 'ip link set lo up && mount -t tmpfs tmpfs /dev/shm && exec "$@"'


class IsolatedJob(Protocol):
    """One run with several processes. It is a frozen `msgspec.Struct` with all settings that affect its result."""

    sources: tuple[str, ...]
    """The modules and packages whose code decides the result."""
    python: str
    """The interpreter that has the job's libraries. If that is not this one, it runs a backport of the source."""
    library: str
    """The version of a rival's library, if there is one."""

    def run(self) -> Outcome:
        """Train in the current folder, which is empty."""
        ...


def run_isolated(job: IsolatedJob, label: str, folder: Path) -> Outcome:
    """Return a job's result from `folder`, or else run it and keep the result there.

    Raises:
        BenchError: The run has failed. Its files then stay in a folder that the message names.
    """
    key = hashlib.sha256(f"{cache_key(job)} {job.library}".encode()).hexdigest()
    kept = folder / f"{key}.json"
    is_kept = kept.exists()
    if not is_kept:
        print_progress(f"{label}: running")
        work = folder / f"run-{key[:8]}"
        _run_in_namespaces(job, label, work)
        (work / _OUTCOME_FILE).replace(kept)
        shutil.rmtree(work)

    outcome = msgspec.json.decode(kept.read_bytes(), type=Outcome)
    origin = "from the cache" if is_kept else f"in {outcome.usage.wall_s:.0f} s"
    print_progress(f"{label}: {outcome.loss:.4f} {origin}")
    return outcome


def _run_in_namespaces(job: IsolatedJob, label: str, work: Path) -> None:
    shutil.rmtree(work, ignore_errors=True)  # what an interrupted run has left
    work.mkdir(parents=True)
    (work / _JOB_FILE).write_bytes(msgspec.json.encode(job))

    source = ROOT
    if job.python != sys.executable:
        source = work / "source"
        write_backport(source)

    as_root = ("--map-root-user",) if os.geteuid() else ()
    program = (job.python, "-m", __name__, type(job).__module__, type(job).__name__)
    command = (*_NAMESPACES, *as_root, "sh", "-c", _SET_UP, "sh", *program)
    environment = ENVIRONMENT | {"PYTHONPATH": str(source), "XDG_STATE_HOME": str(work), "GLOO_SOCKET_IFNAME": "lo"}
    with (work / _LOG_FILE).open("wb") as log:
        try:
            subprocess.run(
                command, cwd=work, env=environment, stdout=log, stderr=log, timeout=LIMIT_S, preexec_fn=tie_to_parent()
            )
        except subprocess.TimeoutExpired:
            raise BenchError(f"{label} has not ended within {LIMIT_S:.0f} s: its files are in {work}") from None

    if not (work / _OUTCOME_FILE).exists():
        last_lines = (work / _LOG_FILE).read_text(encoding="utf-8", errors="replace")[-2000:]
        raise BenchError(f"{label} has failed, and its files are in {work}:\n{last_lines}")


def _run_job(module: str, class_name: str) -> None:
    """Run the job of the current folder, as the first process of the namespaces."""
    torch.set_num_threads(1)
    job = msgspec.json.decode(Path(_JOB_FILE).read_bytes(), type=getattr(import_module(module), class_name))
    NanoGpt().optimizer(new_model())  # finishes the lazy imports, which every rank would otherwise repeat
    outcome = job.run()
    assert outcome.loss < float("inf"), "the training has diverged"
    Path(_OUTCOME_FILE).write_bytes(msgspec.json.encode(outcome))


if __name__ == "__main__":
    try:
        _run_job(*sys.argv[1:])
    except Exception:  # noqa: BLE001 - the log shows it
        traceback.print_exc()
    os._exit(0)  # an ordinary exit would wait for the ranks
