"""The members' machines, as imitations: Docker's system call filter, the Slurm job script without Slurm, and squid.

Each machine has a network namespace and a home folder, with its own text only. Paris alone has the open
model. The others get the frozen weights from peers.
"""

import shutil
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from huggingface_hub.constants import HF_HUB_CACHE

from benchmarks.wan.topology import Host, Topology
from tests.hosts import table
from tests.lab.consortium.tutorial import PATH, value_of
from tests.lab.proxy.world import CAMPUS, ON_443, OPEN, SERVER, WITH_LOGIN, Network
from tests.processes.commands import COMMAND, Peer
from tests.processes.slurm_job import PEER_SBATCH, SlurmJob

_CLUSTER = OPEN + 1
TOPOLOGY = Topology(hosts=(Host(rate_bps=10**9),) * (_CLUSTER + 1), round_trip_s=0.03)
IMITATIONS = {"berlin": "container", "paris": "Slurm", "madrid": "proxy"}
HOMES = Path("machines")
_LOW_PORTS = "echo 0 > /proc/sys/net/ipv4/ip_unprivileged_port_start"
"""Lets ordinary users listen on every port, as Docker does."""


class Institutions:
    """Starts the tutorial's commands on the members' imitated machines.

    `stack` ends the network and all that was started. Each command's output is saved in its machine's home folder.
    """

    def __init__(self, stack: ExitStack, model: str) -> None:
        self._adopt = ("--adopt", model) if Path(model).is_dir() else ()
        shutil.rmtree(HOMES, ignore_errors=True)
        HOMES.mkdir()
        self._stack = stack
        self._network = Network(HOMES.absolute(), stack, TOPOLOGY, walled=[CAMPUS])

    def start(self, name: str, command: str, argv: Sequence[str]) -> Peer:
        home = (HOMES / name).absolute()
        home.mkdir()
        peer = self._bootstrap(home, argv) if command == "bootstrap" else self._join(home, argv)
        self._stack.callback(lambda: (home / "screen.txt").write_text(peer.stdout + peer.stderr))
        self._stack.callback(peer.kill)
        return peer

    def _bootstrap(self, home: Path, argv: Sequence[str]) -> Peer:
        folder = Path(value_of("--charter", argv)).parent
        shutil.copytree(folder, home / folder, ignore=shutil.ignore_patterns("*.corpora.json"))
        return Peer(home / "state", *argv, *ON_443, subcommand="bootstrap", command=(*self._at(SERVER, home), *COMMAND))

    def _join(self, home: Path, argv: Sequence[str]) -> Peer:
        shutil.copytree(value_of("--data", argv), home / value_of("--data", argv))
        argv = [*argv, "--yes"]
        state = home / value_of("--state", argv)
        match IMITATIONS[home.name]:
            case "container":
                subprocess.run((*self._network.on(OPEN), "sh", "-c", _LOW_PORTS), check=True)
                inside = (*self._at(OPEN, home), *table.imitation_prefix("docker", home), *COMMAND)
                on_cpu = ("--device", "cpu")  # the imitation has the files of a GPU
                return SlurmJob(state, "join", *argv, *ON_443, *on_cpu, command=inside)
            case "Slurm":
                named = (f"PATH={PATH}", "SLURM_JOB_ID=1", f"HF_HUB_CACHE={HF_HUB_CACHE}")
                return SlurmJob(
                    state, *argv, *self._adopt, command=(*self._at(_CLUSTER, home), *named, str(PEER_SBATCH))
                )
            case _:
                inside = (*self._at(CAMPUS, home), WITH_LOGIN, *COMMAND)
                return SlurmJob(state, "join", *argv, "--frozen", "nf4", command=inside)

    def _at(self, host: int, home: Path) -> tuple[str, ...]:
        """Return the command prefix that runs a program on a host, in a home folder. More variables may follow it."""
        return self._network.on(host, f"--chdir={home}", f"HOME={home}", f"HF_HUB_CACHE={home / 'hub'}")
