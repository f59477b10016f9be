"""Watches the jobs in the shared folder, chooses the one to work with, and passes orders to it."""

import fcntl
import shutil
from collections import deque
from collections.abc import Callable, Mapping, Set
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from statistics import median
from typing import TypeVar

import msgspec

from peers.gateway.contract import (
    VERSION,
    Answer,
    Count,
    HandOverError,
    Position,
    RefusedError,
    Status,
    read_json,
    write_json,
)
from swarm.clock import process_s
from swarm.errors import StateError, UsageError
from swarm.storage.disk import replace_file

DEAD_AFTER_S = 90.0
"""Without a heartbeat. NFS may show an old file for a minute."""
SILENT_AFTER_S, _SILENT_AFTER_PAUSES = 1.0, 3
"""Half of a round's shortest deadline, so that the peer can still take its seat; more where heartbeats come slowly."""
LATE_FILES_S = 120.0
SLOW_AFTER_S = 120.0
LONGEST_STEP_S = 600.0
"""The default timeout of NCCL's collectives."""
RIVAL_BEATS = 3
"""Of two jobs, the older one stays if it beats so often, and goes if it hangs while the newer one does."""
MAX_JOBS = 1024
_REMOVED_AFTER_S = 3600.0
_LOOK_EVERY_S = 0.25
_SHORTEST_POLL_S = 0.01
T = TypeVar("T")


class JobGoneError(Exception):
    """The job has ended, or its heartbeat has stopped."""


@dataclass(eq=False)
class Job:
    """One start of a job."""

    path: Path
    beat_s: float
    """When its heartbeat last changed, by this process's clock."""
    status: Status = Status(version=VERSION, beat=-1)  # noqa: RUF009 - it is frozen
    beats: int = 0
    """Since the chosen job's last one."""
    rival_beats: int = 0
    """Times that both it and the chosen job were seen alive."""
    silent_s: float = 0.0
    """Its time without a heartbeat, at the last look."""
    pauses_s: deque[float] = field(default_factory=lambda: deque([0.0], maxlen=16))
    """The same before each of its last heartbeats."""
    number: int = -1
    """Of the last order."""
    is_refused: bool = False
    is_stuck: bool = False
    """Whether an answer or a step is overdue. The heartbeat goes on while a collective hangs."""
    active_s: float = field(default_factory=process_s)
    """The time of its last order, answer or step."""

    @property
    def patience_s(self) -> float:
        """After such a silence no round waits for it, and after twice as long a newer job replaces it."""
        return max(SILENT_AFTER_S, _SILENT_AFTER_PAUSES * median(self.pauses_s))

    @property
    def next_tensors(self) -> Path:
        """The folder for the tensors of the next order."""
        return self.path / str(self.number + 1)

    def resume(self) -> None:
        """Goes on behind the orders of an earlier gateway. Raises OSError."""
        stems = (path.stem for path in self.path.glob("*.json"))
        self.number = max((int(stem) for stem in stems if stem.isdecimal()), default=-1)

    def order(self, verb: str, **fields: object) -> None:
        """Raises OSError."""
        write_json(self.path / f"{self.number + 1}.json", {"verb": verb, **fields})
        self.number, self.active_s = self.number + 1, process_s()

    def tidy(self, before: int) -> None:
        """Removes the files of earlier orders."""
        with suppress(OSError):
            for path in list(self.path.iterdir()):
                if (stem := path.name.partition(".")[0]).isdecimal() and int(stem) < before:
                    shutil.rmtree(path) if path.is_dir() else path.unlink()


class SharedFolder:
    """`rest` waits for at most so many seconds, and `warn` tells the peer's user."""

    def __init__(self, path: Path, run_id: str, rest: Callable[[float], None], warn: Callable[[str], None]) -> None:
        """Raises UsageError if the folder has a gateway already, and OSError."""
        self.path, self._run_id, self._rest, self._warn = path, run_id, rest, warn
        (path / "jobs").mkdir(parents=True, exist_ok=True)
        self._lock = (path / "gateway.lock").open("ab")
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self.close()
            raise UsageError(f"another gateway uses {path}: stop it, or name another folder") from None
        except OSError:
            warn(f"the file system of {path} has no locks: see to it that no second gateway uses this folder")
        self._jobs: dict[Path, Job] = {}
        self._position_path = path / f"position-{run_id}.json"
        self._looked_s = 0.0
        self.job: Job | None = None
        """The chosen one."""

    def close(self) -> None:
        self._lock.close()

    def position(self) -> Position:
        """Where the steps of the last update have ended. Raises RefusedError, and OSError."""
        if self._position_path not in self.path.iterdir():
            return ()
        if (position := read_json(self._position_path, tuple[Count, ...])) is None:
            raise RefusedError(f"{self._position_path} cannot be read: remove it only if the job has new text")
        return position

    def keep_position(self, position: Position) -> None:
        """Durably, because no later job may repeat the batches of an update. Raises HandOverError."""
        try:
            replace_file(self._position_path, [msgspec.json.encode(position)])
        except StateError as error:
            raise HandOverError(str(error)) from None

    def poll(self) -> None:
        """Reads the heartbeats. Raises JobGoneError or RefusedError for the chosen job, and OSError."""
        if process_s() - self._looked_s >= _LOOK_EVERY_S:
            self._looked_s = process_s()
            with suppress(OSError):  # no reason to give the chosen job's weights up
                self._look_at_others()
        others = [each for each in self._jobs.values() if each is not self.job and each.beats and not each.is_refused]
        if (job := self.job) is None:
            if others:
                (newest := max(others, key=lambda each: each.beat_s)).resume()
                self.job = newest
            return
        if _has_beaten(job, self._run_id) and not job.is_stuck:
            for other in others:
                other.beats, other.rival_beats = 0, other.rival_beats + 1
                if other.rival_beats >= RIVAL_BEATS:
                    self.refuse(other, f"job {job.path.name} uses this folder: end it, or give each job a gateway")
        if job.is_stuck and any(other.beats >= RIVAL_BEATS for other in others):
            raise RefusedError("it does not answer, and a newer job has come")
        if job.status.ended or (others and job.silent_s > 2 * job.patience_s) or job.silent_s > DEAD_AFTER_S:
            self.job, job.beats = None, 0
            for tensors in job.path.glob("*/"):
                shutil.rmtree(tensors, ignore_errors=True)
            raise JobGoneError(f"job {job.path.name} has " + ("ended" if job.status.ended else "no heartbeat"))

    def _look_at_others(self) -> None:
        paths = islice((self.path / "jobs").iterdir(), MAX_JOBS)
        self._jobs = {path: self._jobs.get(path) or Job(path, process_s()) for path in paths}
        if self.job is not None:
            self._jobs[self.job.path] = self.job
        for job in self._jobs.values():
            if job is self.job:
                continue
            try:
                job.beats += _has_beaten(job, self._run_id)
            except RefusedError as error:
                self.refuse(job, str(error))
            if job.status.ended or process_s() - job.beat_s > _REMOVED_AFTER_S:
                job.beats = 0
                shutil.rmtree(job.path, ignore_errors=True)

    def refuse(self, job: Job, cause: str) -> None:
        """Tells both the job and the peer's user."""
        if job is self.job:
            self.job = None
        if not job.is_refused:
            job.is_refused = True
            self._warn(f"job {job.path.name} is refused: {cause}")
            with suppress(OSError):
                job.resume()
                job.order("stop", error=cause)

    def ask(self, job: Job, verb: str, **fields: object) -> Answer:
        """Gives an order, and waits for the answer for as long as the job lives. Raises like `look`."""
        job.order(verb, **fields)
        path = job.path / f"{job.number}.done.json"
        while (
            answer := self._wait(lambda: read_json(path, Answer) if _are_listed({path}) else None, SLOW_AFTER_S)
        ) is None:
            if not job.is_stuck:
                self._warn(f"job {job.path.name} is alive, but has not answered `{verb}` yet. If it hangs, restart it")
            job.is_stuck = True
        job.is_stuck, job.active_s = False, process_s()
        job.tidy(job.number)  # the last order stays, for `resume`
        return answer

    def expect_steps(self, job: Job) -> None:
        """Notices a job that hangs while it should train, when no order waits for an answer."""
        was_stuck, job.is_stuck = job.is_stuck, process_s() - job.active_s > LONGEST_STEP_S
        if job.is_stuck and not was_stuck:
            self._warn(f"job {job.path.name} is alive, but its next step is overdue. If it hangs, restart it")

    def await_files(self, sizes: Mapping[Path, int]) -> None:
        """Raises HandOverError if they do not appear, and like `look`."""

        def are_whole() -> bool:
            return _are_listed(sizes.keys()) and all(path.stat().st_size == size for path, size in sizes.items())

        if not self._wait(are_whole, LATE_FILES_S):
            raise HandOverError(f"the file system has not shown its files within {LATE_FILES_S:.0f} s")

    def _wait(self, find: Callable[[], T], limit_s: float) -> T:
        began_s = process_s()
        while not (found := find()) and (waited_s := process_s() - began_s) < limit_s:
            self.poll()
            self._rest(min(_LOOK_EVERY_S, _SHORTEST_POLL_S + waited_s / 10))
        return found


def _are_listed(paths: Set[Path]) -> bool:
    """NFS remembers for a minute that a name was missing, but asks its server again when the folder is opened."""
    with suppress(OSError):
        return paths <= {each for folder in {path.parent for path in paths} for each in folder.iterdir()}
    return False


def _has_beaten(job: Job, run_id: str) -> bool:
    """Reads a job's status. The first one proves nothing: a dead job leaves its file behind. Raises RefusedError."""
    status, before = read_json(job.path / "status.json", Status), job.status.beat
    if status is None or status.beat <= before:
        job.silent_s = process_s() - job.beat_s
        return False
    if status.version != VERSION:
        raise RefusedError(f"it follows version {status.version} of the folder's contract, and the gateway {VERSION}")
    if status.run != run_id:  # a job outlives its gateway, and its text may not be for this run
        raise RefusedError("it was started for another run: start it again if its text is meant for this one")
    job.pauses_s.append(job.silent_s)
    if status.steps != job.status.steps:
        job.active_s = process_s()
    job.status, job.beat_s, job.silent_s = status, process_s(), 0.0
    return before >= 0
