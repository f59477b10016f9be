"""A stand-in for `run_sandboxed`, which spares a test of a build the seconds that a new worker needs for imports."""

from collections.abc import Callable
from pathlib import Path

import msgspec

from peers.tools.build import worker
from peers.tools.build.jobs import FromWorker, Job, Step, Stopped
from peers.tools.build.sandboxed import WorkerOutcome


class LocalWorker:
    """Runs jobs in this process, notes their steps, and presses Ctrl+C during the step `stop_at`."""

    def __init__(self) -> None:
        self.steps: list[int] = []
        self.stop_at = 0

    def __call__(self, job: Job, _folder: Path, *, show: Callable[[FromWorker], None], **_: object) -> WorkerOutcome:
        def send(message: FromWorker) -> None:
            show(message)
            if isinstance(message, Step):
                self.steps.append(message.step)

        received = msgspec.json.decode(msgspec.json.encode(job), type=Job)
        done = worker.run_job(received, send, lambda: self.steps[-1:] == [self.stop_at])
        if isinstance(done, Stopped):
            raise KeyboardInterrupt
        return WorkerOutcome(done, "none")
