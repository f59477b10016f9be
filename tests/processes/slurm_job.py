"""Runs the example Slurm script as a scheduler would."""

import os
import signal
from contextlib import suppress
from pathlib import Path

from tests.paths import ROOT
from tests.processes.commands import Peer

PEER_SBATCH = ROOT / "deploy/slurm/peer.sbatch"


class SlurmJob(Peer):
    """A running job script, observed like a peer through the state folder that the script chooses."""

    def __init__(self, state: Path, *arguments: object, command: tuple[str, ...]) -> None:
        super().__init__(state, *arguments, command=command, subcommand=None)

    def kill(self) -> None:
        """Kill the script and every process that it has started."""
        with suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        self.process.wait()
