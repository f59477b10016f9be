"""Runs the example Slurm script as a scheduler would."""

import os
import signal
from contextlib import suppress
from pathlib import Path

from tests.paths import ROOT
from tests.processes.commands import Peer, RunningCommand

PEER_SBATCH = ROOT / "deploy/slurm/peer.sbatch"


class SlurmJob(Peer):
    """The script chooses command and state folder."""

    def __init__(self, state: Path, *words: object, command: tuple[str, ...]) -> None:
        self.state = state
        self._events = state / "events.jsonl"
        self._seen = []
        self._from_bytes = self._events.stat().st_size if self._events.exists() else 0
        RunningCommand.__init__(self, *words, command=command)

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        self.process.wait()
