"""Watches the jobs in the shared folder, chooses the one to work with, and passes orders to it.

A *job* is one start of a cluster's training job, and an *order* is a numbered file that tells it what to do
(`contract.py`). The gateway works with one *chosen* job. Any other job that is alive is a *rival*. A job is:

    alive     while the `beat` in its status file rises
    silent    while that heartbeat is overdue
    stuck     if it has a heartbeat, but an answer or a step is overdue
    leaving   once it says that it makes no more steps, and waits to hand its last ones over
    refused   once it has been ordered to stop, for good

A rival is refused as long as the chosen job is healthy, and takes over if that one is silent or stuck.
"""

import os
from collections import deque
from collections.abc import Callable, Mapping, Set
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from statistics import median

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
from swarm.platform.errors import LockingError
from swarm.platform.files import remove_file, remove_tree
from swarm.platform.locks import lock_file
from swarm.storage.disk import replace_file

DEAD_AFTER_S = 90.0
"""A job without a heartbeat for this long is given up. NFS may show an old file for a minute."""
SILENT_AFTER_S = 1.0
"""No round waits for a job that is silent for this long. It is half of a round's shortest deadline, so that the peer
can still join the roster."""
_SILENT_AFTER_PAUSES = 3
"""Where heartbeats come slowly, a job counts as silent only after this many of its usual pauses."""
LATE_FILES_S = 120.0
"""The time for the file system to show the files that an answer names."""
SLOW_AFTER_S = 120.0
"""A job that has neither answered an order nor made a step for this long counts as stuck."""
LONGEST_STEP_S = 600.0
"""A job that makes no step for this long counts as stuck. It is the default timeout of NCCL's collectives."""
RIVAL_BEATS = 3
"""A rival is refused after this many heartbeats beside a healthy chosen job, and replaces a stuck one after as many."""
MAX_JOBS = 1024
_REMOVED_AFTER_S = 3600.0
_SCAN_INTERVAL_S = 0.25
_MIN_POLL_S = 0.01


class JobGoneError(Exception):
    """The job has ended, or its heartbeat has stopped."""


@dataclass(eq=False)
class Job:
    """What the gateway knows about one start of a job."""

    path: Path
    last_beat_s: float
    """The time at which its heartbeat last changed, by this process's clock."""
    status: Status = Status(version=VERSION, beat=-1)  # noqa: RUF009 - it is frozen
    """The content of its status file. The beat is -1 until that has been read."""
    recent_beats: int = 0
    """The number of its heartbeats since the chosen job's last one."""
    beats_beside_chosen: int = 0
    """The number of times that both it and the chosen job were seen alive."""
    silent_s: float = 0.0
    """Its time without a heartbeat, as of the last poll."""
    pauses_s: deque[float] = field(default_factory=lambda: deque([0.0], maxlen=16))
    """The value of `silent_s` before each of its last heartbeats."""
    last_order: int = -1
    """The number of the last order, or -1 before the first."""
    kept_order: int | None = None
    """The number of an order whose answer and files are read only after later ones, so that they must stay."""
    is_refused: bool = False
    is_stuck: bool = False
    """Whether an answer or a step is overdue. The heartbeat continues while a collective hangs."""
    last_active_s: float = field(default_factory=process_s)
    """The time of its last order, answer or step."""

    @property
    def silence_limit_s(self) -> float:
        """The silence after which no round waits for this job. After twice as long, a newer job replaces it."""
        return max(SILENT_AFTER_S, _SILENT_AFTER_PAUSES * median(self.pauses_s))

    @property
    def next_tensors_folder(self) -> Path:
        """The folder for the tensors of the next order."""
        return self.path / str(self.last_order + 1)

    def resume_numbering(self) -> None:
        """Continue the numbering after the orders of an earlier gateway. Raises OSError."""
        stems = (path.stem for path in self.path.glob("*.json"))
        self.last_order = max((int(stem) for stem in stems if stem.isdecimal()), default=-1)

    def order(self, verb: str, **fields: object) -> None:
        """Write the next order, without waiting for its answer. Raises OSError."""
        write_json(self.path / f"{self.last_order + 1}.json", {"verb": verb, **fields})
        self.last_order += 1
        self.last_active_s = process_s()

    def has_answered(self, number: int) -> bool:
        """Return whether the folder shows the answer to an order."""
        return _are_listed({self.path / f"{number}.done.json"})

    def remove_old_orders(self, before: int) -> None:
        """Remove the files of all orders with a number below `before`, unless `kept_order` is lower."""
        if self.kept_order is not None:
            before = min(before, self.kept_order)
        with suppress(OSError):
            for path in list(self.path.iterdir()):
                stem = path.name.partition(".")[0]
                if not stem.isdecimal() or int(stem) >= before:
                    continue
                if path.is_dir():
                    remove_tree(path)
                else:
                    remove_file(path)


class SharedFolder:
    """The gateway's view of the folder that it shares with jobs."""

    def __init__(self, path: Path, run_id: str, pause: Callable[[float], None], warn: Callable[[str], None]) -> None:
        """Lock the folder for this gateway.

        Args:
            pause: Waits for at most the given seconds.
            warn: Shows a warning to the peer's user.

        Raises:
            UsageError: The folder already has a gateway.
            OSError: The folder cannot be written.
        """
        self.path = path
        self._run_id = run_id
        self._pause = pause
        self._warn = warn

        (path / "jobs").mkdir(parents=True, exist_ok=True)
        self._lock = ExitStack()
        try:
            self._lock.enter_context(os.fdopen(lock_file(path / "gateway.lock"), "wb"))
        except BlockingIOError:
            raise UsageError(f"another gateway uses {path}: stop it, or name another folder") from None
        except LockingError:
            warn(f"the file system of {path} has no locks: make sure that no second gateway uses this folder")

        self._jobs: dict[Path, Job] = {}
        self._position_path = path / f"position-{run_id}.json"
        self._scanned_s = 0.0
        self.job: Job | None = None
        """The chosen job."""

    def close(self) -> None:
        """Release the folder's lock."""
        self._lock.close()

    def position(self) -> Position:
        """Return the position in the text at which the last update's steps ended. Raises RefusedError or OSError."""
        if self._position_path not in self.path.iterdir():
            return ()
        position = read_json(self._position_path, tuple[Count, ...])
        if position is None:
            raise RefusedError(f"{self._position_path} cannot be read: remove it only if the job has new text")
        return position

    def save_position(self, position: Position) -> None:
        """Save a position durably, because no later job may repeat the batches of an update. Raises HandOverError."""
        try:
            replace_file(self._position_path, [msgspec.json.encode(position)])
        except StateError as error:
            raise HandOverError(str(error)) from None

    def poll(self) -> None:
        """Read the heartbeats, and choose a job if there is none.

        Raises:
            JobGoneError: The chosen job has ended or is silent. It is no longer chosen.
            RefusedError: The chosen job breaks the contract, or is stuck while a newer one is alive.
            OSError: The folder cannot be read.
        """
        if process_s() - self._scanned_s >= _SCAN_INTERVAL_S:
            self._scanned_s = process_s()
            with suppress(OSError):  # no reason to give the chosen job's weights up
                self._scan_other_jobs()

        alive = [job for job in self._jobs.values() if job.recent_beats > 0]
        rivals = [job for job in alive if job is not self.job and not job.is_refused]
        if self.job is not None:
            self._check_chosen_job(self.job, rivals)
        elif rivals:
            newest = max(rivals, key=lambda job: job.last_beat_s)
            newest.resume_numbering()
            self.job = newest

    def _check_chosen_job(self, job: Job, rivals: list[Job]) -> None:
        """Read the chosen job's heartbeat, and settle which job keeps the folder. Raises as `poll`."""
        if _read_heartbeat(job, self._run_id) and not job.is_stuck:
            # The chosen job is healthy, and each rival has had a heartbeat since its last one. So both are running.
            for rival in rivals:
                rival.recent_beats = 0
                rival.beats_beside_chosen += 1
                if rival.beats_beside_chosen >= RIVAL_BEATS:
                    self.refuse(rival, f"job {job.path.name} uses this folder: end it, or give each job a gateway")

        if job.is_stuck and any(rival.recent_beats >= RIVAL_BEATS for rival in rivals):
            raise RefusedError("it does not answer, and a newer job has come")

        is_replaced = bool(rivals) and job.silent_s > 2 * job.silence_limit_s
        if job.status.ended or is_replaced or job.silent_s > DEAD_AFTER_S:
            self.job = None
            job.recent_beats = 0  # it can be chosen again only after a new heartbeat
            for tensors_folder in job.path.glob("*/"):
                remove_tree(tensors_folder, ignore_errors=True)
            state = "ended" if job.status.ended else "no heartbeat"
            raise JobGoneError(f"job {job.path.name} has {state}")

    def _scan_other_jobs(self) -> None:
        """List the jobs, count the heartbeats of all but the chosen one, and remove the folders of ended ones."""
        paths = islice((self.path / "jobs").iterdir(), MAX_JOBS)
        self._jobs = {path: self._jobs.get(path) or Job(path, process_s()) for path in paths}
        if self.job is not None:
            self._jobs[self.job.path] = self.job

        for job in self._jobs.values():
            if job is self.job:
                continue
            try:
                if _read_heartbeat(job, self._run_id):
                    job.recent_beats += 1
            except RefusedError as error:
                self.refuse(job, str(error))
            if job.status.ended or process_s() - job.last_beat_s > _REMOVED_AFTER_S:
                job.recent_beats = 0
                remove_tree(job.path, ignore_errors=True)

    def refuse(self, job: Job, cause: str) -> None:
        """Refuse a job for good: order it to stop, and warn the peer's user."""
        if job is self.job:
            self.job = None
        if not job.is_refused:
            job.is_refused = True
            self._warn(f"job {job.path.name} is refused: {cause}")
            with suppress(OSError):
                job.resume_numbering()
                job.order("stop", error=cause)

    def dismiss(self, job: Job) -> None:
        """Let the chosen job go, because it is leaving. Its files stay until the next `poll`. Raises OSError."""
        job.order("stop", error=None)
        job.is_refused = True
        self.job = None

    def hear_node(self) -> None:
        """Give the node a turn during long work that must not `poll`."""
        self._pause(0.0)

    def ask(self, job: Job, verb: str, **fields: object) -> Answer:
        """Give an order, and wait for the answer for as long as the job lives. Raises what `poll` raises."""
        job.order(verb, **fields)
        return self.await_answer(job, verb, job.last_order)

    def await_answer(self, job: Job, verb: str, number: int) -> Answer:
        """Wait for the answer to the order with this verb and number. Raises what `poll` raises."""
        path = job.path / f"{number}.done.json"

        def read_answer() -> Answer | None:
            return read_json(path, Answer) if job.has_answered(number) else None

        answer = self._wait_for(read_answer, SLOW_AFTER_S)
        while answer is None:
            # A job trains on while it reads in the background, and one that is leaving may first write a checkpoint.
            left_s = job.last_active_s + SLOW_AFTER_S - process_s()
            if left_s <= 0 and not (job.is_stuck or job.status.leaving):
                self._warn(f"job {job.path.name} is alive, but has not answered `{verb}` yet. If it hangs, restart it")
            if left_s <= 0:
                job.is_stuck = True
            answer = self._wait_for(read_answer, SLOW_AFTER_S if job.is_stuck else left_s)

        job.is_stuck = False
        job.last_active_s = process_s()
        job.remove_old_orders(number)  # the last order stays, for `resume_numbering`
        return answer

    def check_for_overdue_step(self, job: Job) -> None:
        """Mark a job as stuck if it should be training and its next step is overdue."""
        was_stuck = job.is_stuck
        job.is_stuck = process_s() - job.last_active_s > LONGEST_STEP_S
        if job.is_stuck and not was_stuck:
            self._warn(f"job {job.path.name} is alive, but its next step is overdue. If it hangs, restart it")

    def await_files(self, sizes: Mapping[Path, int]) -> None:
        """Wait until files appear with these sizes, or as long as they grow, since a job may still be writing them.

        Raises:
            HandOverError: Their folders have not grown for `LATE_FILES_S`. This also raises what `poll` raises.
        """

        def are_whole() -> bool:
            return _are_listed(sizes.keys()) and all(path.stat().st_size == size for path, size in sizes.items())

        shown_bytes = 0
        while not self._wait_for(are_whole, LATE_FILES_S):
            earlier_bytes = shown_bytes
            shown_bytes = min(_count_bytes({path.parent for path in sizes}), sum(sizes.values()))
            if shown_bytes <= earlier_bytes:
                raise HandOverError(f"the file system has not shown its files within {LATE_FILES_S:.0f} s")

    def _wait_for[T](self, find: Callable[[], T], limit_s: float) -> T:
        """Call `find` ever less often until its result is true or `limit_s` has passed, and return the last result."""
        began_s = process_s()
        while True:
            result = find()
            if result:
                return result
            waited_s = process_s() - began_s
            if waited_s >= limit_s:
                return result
            self.poll()
            # Polling adds about a tenth to the wait, at most.
            self._pause(min(_SCAN_INTERVAL_S, _MIN_POLL_S + waited_s / 10))


def _count_bytes(folders: Set[Path]) -> int:
    """Return the size of all files in some folders, including those that are not complete yet."""
    total_bytes = 0
    for folder in folders:
        for path in folder.iterdir():
            with suppress(FileNotFoundError):  # a complete file is renamed
                total_bytes += path.stat().st_size
    return total_bytes


def _are_listed(paths: Set[Path]) -> bool:
    """Return whether all paths exist, by listing their folders.

    NFS remembers for a minute that a name was missing, but asks its server again when the folder is opened.
    """
    listed: set[Path] = set()
    try:
        for folder in {path.parent for path in paths}:
            listed.update(folder.iterdir())
    except OSError:
        return False
    return paths <= listed


def _read_heartbeat(job: Job, run_id: str) -> bool:
    """Read a job's status into `job`, and return whether it shows a new heartbeat. Raises RefusedError."""
    status = read_json(job.path / "status.json", Status)
    if status is None or status.beat <= job.status.beat:
        job.silent_s = process_s() - job.last_beat_s
        return False
    if status.version != VERSION:
        raise RefusedError(f"it follows version {status.version} of the folder's contract, and the gateway {VERSION}")
    if status.run != run_id:  # a job outlives its gateway, and its text may not be for this run
        raise RefusedError("it was started for another run: start it again if its text is meant for this one")

    # The first status proves nothing, because a dead job leaves its file behind.
    is_first_status = job.status.beat < 0
    job.pauses_s.append(job.silent_s)
    if status.steps != job.status.steps:
        job.last_active_s = process_s()
    job.status = status
    job.last_beat_s = process_s()
    job.silent_s = 0.0
    return not is_first_status
