"""Fault schedules that begin from the disks that release 0.8 or 0.9 left behind.

That release's own simulation plays the first rounds in another process (`old_run.py`), until all peers die in the
middle of a vote. Its sources come from git. The peers then start with today's code, one after the other.
"""

import asyncio
import atexit
import io
import random
import shutil
import subprocess
import sys
import tarfile
import tempfile
from functools import cache
from pathlib import Path

import msgspec
import numpy as np

from swarm.charter.manifest import Charter
from swarm.round.acceptor import AcceptorState
from swarm.versioning import serialization
from tests.extensions import CAN_COMPILE, compile_into
from tests.paths import ROOT
from tests.simulated.chaos.any_rules import AnyRulesSchedule
from tests.simulated.chaos.faults import WITNESS
from tests.simulated.chaos.shapes import JURISDICTIONS, Shape

RELEASES = ("7b796c8", "4de837a")
"""The commits of the two releases."""
_SECURE_GENESIS_PEERS = 4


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


class UpgradedSchedule(AnyRulesSchedule):
    """A schedule that draws only rules which release 0.8 knows, and lets an earlier release begin the run."""

    def draw_layout(self, rng: random.Random) -> Shape:
        """Keep the shape, because earlier releases know only strided fragments, and none under secure sums."""
        return self.shape

    def draw_due(self) -> str:
        return self.random.choice(("steps", "steps", "tokens"))

    def draw_quorum(self) -> str:
        return self.random.choice(("majority", "majority", "available"))

    def finish_charter(self, charter: Charter) -> Charter:
        assert not serialization.is_newer(charter.needs or serialization.FIRST_RELEASE, "0.8")
        return charter

    def draw_roles(self) -> None:
        """Make all genesis peers trainers, and have enough of them for a secure sum in the earlier release."""
        super().draw_roles()
        if self.is_secure:
            self.newcomers = [number for number in self.newcomers if number >= _SECURE_GENESIS_PEERS]
            self.genesis_peers = max(self.genesis_peers, _SECURE_GENESIS_PEERS)
        self.auxiliary -= set(range(self.genesis_peers))

    async def start_swarm(self) -> None:
        release = RELEASES[self.seed % 2]
        numbers = list(range(self.genesis_peers))
        if self.has_witness:
            numbers.append(WITNESS)
        votes = self.random.randint(1, 5 * self.genesis_peers)

        for number, old_disk in self._play_old_release(release, numbers, votes).items():
            await self._restore_disk(number, old_disk)
        self.log_fault(f"upgrade from {release}", f"after {votes} votes")

        self.random.shuffle(numbers)
        for number in numbers:
            await self.start_peer(number)
            await asyncio.sleep(self.draw_duration_s(8.0))

    def _play_old_release(self, release: str, numbers: list[int], votes: int) -> dict[int, OldDisk]:
        """Run these peers with a release's code until they have cast `votes` votes, and return their disks."""
        settings = {
            "charter": serialization.to_builtins(self.sim.charter),
            "seed": self.seed,
            "peers": [(n, n not in self.undialable, JURISDICTIONS[n % self.shape.regions]) for n in numbers],
            "witness": WITNESS,
            "votes": votes,
        }
        script = Path(__file__).with_name("old_run.py")
        command = ["env", f"PYTHONPATH={sources_of(release)}", sys.executable, "-P", str(script)]
        process = subprocess.run(command, input=msgspec.json.encode(settings), capture_output=True, check=False)
        assert process.returncode == 0, process.stderr.decode()
        return msgspec.msgpack.decode(process.stdout, type=dict[int, OldDisk])

    async def _restore_disk(self, number: int, old: OldDisk) -> None:
        disk = self.sim._machine(number).disk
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
