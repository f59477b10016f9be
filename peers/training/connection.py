"""Connects the built-in trainer to its node, and its processes to each other.

With several devices, the trainer has one process for each, called a *rank*. Only the first rank has a socket to the
node. It receives the charter and the list of data files, and passes them on.
"""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import cast

from peers.data.handover import take_over
from peers.machine.trainer_memory import divisible_sequences
from peers.training.config import TrainerConfig
from peers.training.parallel import StartupData, broadcast_path, rank_and_world_size, rendezvous
from swarm.charter import files
from swarm.clock import process_began_s, process_s
from swarm.diloco.ranked_end import RankedEnd
from swarm.diloco.ranks import Ranks
from swarm.node.training.link import TrainerEnd
from swarm.node.training.messages import Busy, Imported
from swarm.platform.processes import inherited_socket


@dataclass(frozen=True, kw_only=True)
class Connection:
    """One rank's links to the node and to the other ranks."""

    node: TrainerEnd | None
    """The direct link to the node, which only the first rank has."""
    end: TrainerEnd
    """The link that every rank may use. With several ranks, it goes through the first one."""
    ranks: Ranks
    startup: StartupData

    def report_busy(self, activity: str) -> None:
        """Tell the node, for the screen, what the trainer is doing."""
        self.end.send(Busy(activity))

    def await_path(self, wait: Callable[[TrainerEnd], Path]) -> Path:
        """Let the first rank wait for files that the node fetches, and return their path on all ranks."""
        return broadcast_path(self.ranks, lambda: wait(cast("TrainerEnd", self.node)))


def connect(config: TrainerConfig) -> Connection:
    """Connect this rank, and wait for the charter. A rank that a batch has no work for exits here."""
    rank, _ = rank_and_world_size()
    node = None
    if rank == 0:
        node = TrainerEnd(inherited_socket(config.control_fd))
        node.send(Imported(process_s() - process_began_s()))

    def receive() -> StartupData:
        assert node is not None, "only rank 0 has a link to the node"
        return StartupData(data=take_over(Path(config.data)), charter=node.await_charter())

    def batch_size(startup: StartupData) -> int:
        return divisible_sequences(files.decode_toml(startup.charter).charter.training)

    startup, ranks = rendezvous(config.options.found_kind, receive, batch_size)
    end = node if node is not None and ranks.count == 1 else RankedEnd(node, ranks)
    return Connection(node=node, end=end, ranks=ranks, startup=startup)
