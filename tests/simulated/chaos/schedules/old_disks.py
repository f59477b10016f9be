"""Gives a swarm the disks that release 0.8 or 0.9 left behind.

That release's own simulation plays the first rounds in another process (`old_run.py`), until all peers die in the
middle of a vote. Its sources come from git.
"""

import atexit
import io
import shutil
import subprocess
import sys
import tarfile
import tempfile
from functools import cache
from pathlib import Path

import msgspec
import numpy as np

from swarm.round.votes.acceptor import AcceptorState
from swarm.versioning import serialization
from tests.extensions import CAN_COMPILE, compile_into
from tests.paths import ROOT
from tests.simulated.chaos.disk import Disk
from tests.simulated.chaos.schedules.plan import WITNESS, Machine
from tests.simulated.chaos.schedules.swarm import Swarm

RELEASES = ("7b796c8", "4de837a")
"""The commits of the two releases."""


class OldDisk(msgspec.Struct):
    """One peer's disk, as `old_run.py` prints it."""

    promises: list[AcceptorState]
    acceptor: bytes | None
    residual: bytes | None
    spent: int
    records: dict[int, bytes]
    results: list[tuple[int, bytes, list[bytes]]]
    """The round, the value's digest and the encoded chunks of each set of results."""
    snapshots: dict[int, list[bytes]]


async def restore_old_disks(swarm: Swarm, numbers: list[int]) -> None:
    """Let an earlier release begin the run with these peers, and copy their disks."""
    release = swarm.random.choice(RELEASES)
    votes = swarm.random.randint(1, 5 * len(numbers))
    for number, old_disk in _play_old_release(swarm, release, numbers, votes).items():
        await _restore_disk(swarm._machine(number).disk, old_disk)
    swarm.log_fault(f"upgrade from {release}", f"after {votes} votes")


def _play_old_release(swarm: Swarm, release: str, numbers: list[int], votes: int) -> dict[int, OldDisk]:
    """Run these peers with a release's code until they have cast `votes` votes, and return their disks."""
    machines = {WITNESS: Machine(member=None), **swarm.machines}
    settings = {
        "charter": serialization.to_builtins(swarm.charter),
        "seed": swarm.plan.seed,
        "peers": [(number, machines[number].is_dialable, machines[number].country) for number in numbers],
        "witness": WITNESS,
        "votes": votes,
    }
    script = Path(__file__).with_name("old_run.py")
    command = ["env", f"PYTHONPATH={sources_of(release)}", sys.executable, "-P", str(script)]
    process = subprocess.run(command, input=msgspec.json.encode(settings), capture_output=True, check=False)
    assert process.returncode == 0, process.stderr.decode()
    return msgspec.msgpack.decode(process.stdout, type=dict[int, OldDisk])


async def _restore_disk(disk: Disk, old: OldDisk) -> None:
    disk.promises += old.promises
    disk.records += old.records.values()
    if old.acceptor is not None:
        await disk.files.save_acceptor(old.acceptor)
    if old.residual is not None:
        await disk.files.save_residual([old.residual])
    await disk.files.save_spent(old.spent)
    for round_number, data in sorted(old.records.items()):
        await disk.files.save_record(round_number, data)
    for round_number, vectors in sorted(old.snapshots.items()):
        await disk.files.save_snapshot(round_number, [np.frombuffer(vector, np.float32) for vector in vectors])
    for round_number, digest, results in old.results:
        disk.results[digest] = tuple(results)
        await disk.files.save_results(round_number, digest, results)


def has_history() -> bool:
    """Return whether git knows the earlier releases, which it does not in an archive of the sources."""
    return subprocess.run(["git", "-C", ROOT, "cat-file", "-e", RELEASES[0]], check=False).returncode == 0


@cache
def sources_of(commit: str) -> Path:
    """Return a folder with a release's packages and its simulation, which lasts as long as this process."""
    folder = Path(tempfile.mkdtemp(prefix="release-"))
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    paths = ("swarm", "peers", "bootstrap", "benchmarks/*.py", "tests/*.py")
    archived = subprocess.run(["git", "-C", ROOT, "archive", commit, *paths], capture_output=True, check=True)
    with tarfile.open(fileobj=io.BytesIO(archived.stdout)) as sources:
        sources.extractall(folder, filter="data")
    if CAN_COMPILE:
        for source in folder.glob("swarm/vector/*.c"):
            compile_into(source.parent, source, "-O1", "-ffp-contract=off")
    return folder
