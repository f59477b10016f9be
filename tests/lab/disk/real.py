"""Runs real peers in network namespaces, and reads their disks and network cards as the kernel counts them."""

import json
import shlex
import signal
import sys
import time
from collections import Counter
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.wan import inside, lab, namespace
from benchmarks.wan.topology import Host, Topology
from swarm import events
from tests.processes.commands import COMMAND, STAND_IN_TRAINER, Peer, descendants, run_json, wait_for_bootstrap
from tests.processes.credentials import TINY_MODEL, write_labelled_text

LINK_MBIT = 20
SERVER_MBIT = 1000
DIALABLE = 2
BEHIND_NAT = 4
TOPOLOGY = Topology(
    hosts=(
        Host(rate_bps=SERVER_MBIT * 10**6),
        *(Host(rate_bps=LINK_MBIT * 10**6) for _ in range(DIALABLE)),
        *(Host(rate_bps=LINK_MBIT * 10**6, nat=True, silent=True) for _ in range(BEHIND_NAT)),
    )
)
OWNER = 1
"""The measured host that is dialable, and so owns chunks. It has a stand-in trainer."""
OTHER = DIALABLE + BEHIND_NAT
"""The measured host behind NAT. It alone has the built-in trainer."""
KEPT = ("heads.jsonl", "ledger.jsonl", "ledger.tree", "receipts", "records")
"""The files that grow for good. All others are bounded, and count in the size of the whole folder."""
_MODEL = TINY_MODEL | {"hidden_size": 256, "intermediate_size": 1024, "num_hidden_layers": 4}
_RULES = ("--round-seconds", 6, "--batch-size", 1, "--sequence-length", 64, "--tokens", "1B")


@dataclass(frozen=True)
class Reading:
    """One machine's counters at one moment."""

    at_s: float
    sizes: Counter[str]
    """Bytes on the disk, by the name in the state folder."""
    written_bytes: int
    traffic_bytes: int


class Swarm:
    """A server and its PCs, each in a network namespace. `stack` ends them."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._lab = stack.enter_context(lab.start_lab(TOPOLOGY))
        self._folder = folder
        self._stack = stack
        self._data = write_labelled_text(folder / "data", "ada")
        (folder / "model.json").write_text(json.dumps(_MODEL))
        founded = run_json(
            "found", folder / "run", "--name", "disk", "--config", folder / "model.json", "--open", *_RULES
        )
        self.charter = Path(founded["charter"])
        self.peers: dict[int, Peer] = {}
        self.server = self._start(0, *shlex.split(founded["next"])[1:], "--json")
        self._invite = wait_for_bootstrap(self.server)["invite"]

    def join(self, host: int) -> Peer:
        trainer = ("--device", "cpu", "--threads", 1) if host == OTHER else STAND_IN_TRAINER
        return self._start(host, "join", self._invite, "--verbose", "--data", self._data, *trainer)

    def wait_for_all_in_roster(self) -> None:
        peer_ids = {peer.wait_for(events.NodeStarted).peer for peer in self.peers.values()}
        after = self.server.round
        self.server.wait_for(events.RoundCommitted, lambda event: event.round > after and peer_ids <= {*event.peers})

    def await_round(self, number: int) -> None:
        for round_number in range(self.server.round + 1, number + 1):
            self.server.wait_for_round(round_number)

    def stop(self, host: int) -> None:
        assert self.peers[host].end(signal.SIGTERM) == 0, self.peers[host].stderr

    def read(self, host: int) -> Reading:
        """Return the current counters of a host's disk and network card."""
        peer = self.peers[host]
        sizes = Counter[str]()
        for path in peer.state.rglob("*"):
            with suppress(FileNotFoundError):
                sizes[path.relative_to(peer.state).parts[0]] += 512 * path.lstat().st_blocks
        card = namespace.read_inside(self._lab.namespace_of(host), "dev").partition("eth0:")[2].split()
        written_bytes = sum(map(_written_bytes, (peer.pid, *descendants(peer.pid))))
        return Reading(time.monotonic(), sizes, written_bytes, int(card[0]) + int(card[8]))

    def _start(self, host: int, command: str, *argv: Any) -> Peer:
        program = (sys.executable, "-m", inside.__name__, str(self._lab.namespace_of(host)), *COMMAND)
        peer = self.peers[host] = Peer(self._folder / f"host-{host}", *argv, command=program, subcommand=command)
        self._stack.callback(peer.kill)
        return peer


def _written_bytes(pid: int) -> int:
    """Bytes of the pages that a process has made dirty. A page counts again after each sync."""
    fields = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return int(fields["write_bytes"])
