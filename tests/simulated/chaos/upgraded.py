"""Random schedules that begin from the disks of a run without a clock, as release 0.8 or 0.9 left them.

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
from tests.simulated.chaos.any_rules import AnyRulesSchedule
from tests.simulated.chaos.faults import WITNESS
from tests.simulated.chaos.shapes import JURISDICTIONS, Shape

RELEASES = ("7b796c8", "4de837a")
_ROOT = Path(__file__).parents[3]


class OldDisk(msgspec.Struct):
    promises: list[AcceptorState]
    acceptor: bytes | None
    residual: bytes | None
    spent: int
    records: dict[int, bytes]
    results: list[tuple[int, bytes, list[bytes]]]
    snapshots: dict[int, list[bytes]]


class UpgradedSchedule(AnyRulesSchedule):
    def draw_layout(self, draw: random.Random) -> Shape:
        """Earlier releases know only the stride, and no fragments under secure sums."""
        return self.shape

    def draw_due(self) -> str:
        return self.random.choice(("steps", "steps", "tokens"))

    def draw_quorum(self) -> str:
        return self.random.choice(("majority", "majority", "available"))

    def for_release(self, charter: Charter) -> Charter:
        """Without the fields that release 0.8 lacks."""
        assert not serialization.is_newer(charter.needs or serialization.FIRST_RELEASE, "0.8")
        return charter

    def draw_roles(self) -> None:
        super().draw_roles()
        if self.is_secure:
            self.newcomers = [number for number in self.newcomers if number > 3]
            self.genesis = max(self.genesis, 4)
        self.auxiliary -= set(range(self.genesis))

    async def begin(self) -> None:
        release = RELEASES[self.seed % 2]
        numbers = [*range(self.genesis), *([WITNESS] * self.has_witness)]
        order = {
            "charter": serialization.to_builtins(self.sim.charter),
            "seed": self.seed,
            "peers": [(n, n not in self.undialable, JURISDICTIONS[n % self.shape.regions]) for n in numbers],
            "witness": WITNESS,
            "votes": self.random.randint(1, 5 * self.genesis),
        }
        script = Path(__file__).with_name("old_run.py")
        folder = sources_of(release)
        command = ["env", f"PYTHONPATH={folder}", sys.executable, "-P", str(script)]
        done = subprocess.run(command, input=msgspec.json.encode(order), capture_output=True, check=False)  # noqa: ASYNC221
        assert done.returncode == 0, done.stderr.decode()
        for number, old in msgspec.msgpack.decode(done.stdout, type=dict[int, OldDisk]).items():
            await self._restore(number, old)
        self.strike(f"upgrade from {release}", f"after {order['votes']} votes")
        self.random.shuffle(numbers)
        for number in numbers:
            await self.start(number)
            await asyncio.sleep(self._duration_s(8.0))

    async def _restore(self, number: int, old: OldDisk) -> None:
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
            await disk.files.save_snapshot(round_number, [np.frombuffer(each, np.float32) for each in vectors])
        for round_number, digest, results in old.results:
            disk.results[digest] = tuple(results)
            await disk.files.save_results(round_number, digest, results)


def has_history() -> bool:
    """False in an archive of the sources."""
    return not subprocess.run(["git", "-C", _ROOT, "cat-file", "-e", RELEASES[0]], check=False).returncode


@cache
def sources_of(commit: str) -> Path:
    """A folder with a release's packages and its simulation, for as long as this process lives."""
    folder = Path(tempfile.mkdtemp(prefix="release-"))
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    paths = ("swarm", "peers", "bootstrap", "benchmarks/*.py", "tests/*.py")
    archived = subprocess.run(["git", "-C", _ROOT, "archive", commit, *paths], capture_output=True, check=True)
    with tarfile.open(fileobj=io.BytesIO(archived.stdout)) as sources:
        sources.extractall(folder, filter="data")
    for source in folder.glob("swarm/vector/*.c") if CAN_COMPILE else ():
        compile_into(source.parent, source, "-O1", "-ffp-contract=off")
    return folder
