"""The interface between the benchmark harness and an engine under test: the `Worker` protocol and its data types.

The *harness* is the process that runs and measures a benchmark. An *engine* is a system that averages vectors among
peers, such as Tapestry or hivemind, and a *worker* is one of its peers. A worker's *rank* is its number, from 0.

Each peer's worker class is imported by name in a process of its own. An engine may therefore start any threads and
child processes. The harness counts their resources, and kills all of them when the benchmark ends.
"""

import asyncio
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, Protocol

import torch

from benchmarks.overlap.rows import ScaledRun

_POLL_S = 0.02


@dataclass(frozen=True, slots=True)
class Rendezvous:
    """An initially empty folder that the workers of one benchmark share, to tell each other where they listen."""

    folder: Path

    def publish(self, name: str, text: str) -> None:
        """Make `text` readable to the other workers under `name`, atomically."""
        draft = self.folder / f".{name}"
        draft.write_text(text, encoding="utf-8")
        draft.rename(self.folder / name)

    async def read(self, name: str) -> str:
        """Wait until another worker has published `name`, and return its text. The harness limits the wait."""
        while not (self.folder / name).exists():  # noqa: ASYNC110 (another process publishes)
            await asyncio.sleep(_POLL_S)
        return (self.folder / name).read_text(encoding="utf-8")


@dataclass(frozen=True, slots=True, kw_only=True)
class Site:
    """One peer's location in the network, and the run's rules for borders. The default is one region on loopback."""

    namespace: Path | None = None
    """The file of a network namespace, which the worker enters before it imports the engine."""
    listen: str = "127.0.0.1"
    """The IPv4 address at which the others reach this peer."""
    jurisdiction: str = "DE"
    """The peer's country. Peers of one jurisdiction form a region."""
    levels: Literal[1, 2] = 2
    """With 2, peers reduce within regions and then across borders. With 1, they ignore regions. All peers agree."""
    min_contributors: int = 1
    """How many members an aggregate must include before it may cross a border. All peers agree."""
    worker: str = ""
    """This peer's worker class, if it differs from the plan's."""
    scaled_run: ScaledRun | None = None
    """The run that a stand-in trainer imitates, or None if the harness supplies the vectors."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The settings of one benchmark. It is sent to the worker processes, so it holds only plain values."""

    worker: str = ""
    """The `Worker` class, written as `module:Class`, for all sites that name none."""
    sites: tuple[Site, ...]
    """One site for each peer."""
    codec: str
    """The wire format. An engine that lacks it raises ValueError in `prepare`."""
    elements: int
    chunk_elements: int = 262_144
    fragments: int = 1
    """The number of parts of the vector, of which a round averages one. Other engines than ours average all."""
    threads: int = 1
    """The number of torch threads for each peer."""
    timeout_s: float = 300.0
    """The time limit for each command of a round."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerContext:
    """Everything that the harness gives to one worker: the plan, its rank, the rendezvous and its input vector."""

    plan: Plan
    rank: int
    rendezvous: Rendezvous
    vector: torch.Tensor
    """The float32 input of shape (N,), which is refilled before each round. An engine may move it to shared memory."""

    @property
    def world_size(self) -> int:
        return len(self.plan.sites)

    @property
    def site(self) -> Site:
        return self.plan.sites[self.rank]

    async def exchange(self, name: str, text: str = "") -> list[str]:
        """Publish this worker's text under `name`, and return the texts of all workers in the order of their ranks."""
        self.rendezvous.publish(f"{name}-{self.rank}", text)
        return [await self.rendezvous.read(f"{name}-{rank}") for rank in range(self.world_size)]


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundFigures:
    """The figures that an engine reports about a round. The harness measures all others from outside.

    An engine leaves a figure at 0 if it does not measure it, or only averages and has no such phase.
    """

    form_s: float
    """The time from the call until this peer knew its group."""
    data_s: float
    """The time from then until this peer held the average."""
    commit_s: float = 0.0
    """The time from then until the result was agreed on and applied."""
    closed_bytes: int = 0
    """The bytes sent in this round on connections that have since been closed, which the harness cannot see."""
    abroad_bytes: int = 0
    """The bytes sent to peers in other jurisdictions, as a ledger counts them."""
    commit_cpu_s: float = 0.0
    """The CPU time for applying the average, such as an outer step."""
    node_cpu_s: float = 0.0
    """The CPU time of the engine's whole process."""
    loop_cpu_s: float = 0.0
    """The CPU time of the event loop's thread."""
    stall_s: float = 0.0
    """The longest time for which the event loop ran no timer."""
    algorithm_bytes: int = 0
    """The size of the vectors that the algorithm needs besides its input: residual, result, base and outer state."""
    group_size: int
    """The number of peers in the group, including this one. If any peer is missing, the round is incomplete."""

    def __post_init__(self) -> None:
        assert self.form_s >= 0 and self.data_s > 0, (self.form_s, self.data_s)


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinFigures:
    """The figures of a newcomer's download of the state."""

    download_s: float
    """The time from its first request to the last verified piece."""
    ready_s: float
    """The time from its first request until the verified state was saved on disk."""
    state_bytes: int
    received_bytes: int
    """The size of all records and pieces received, including corrupt pieces."""
    is_right: bool
    """Whether the downloaded state equals that of the source peers, bit for bit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CommitFigures:
    """The figures of a peer with a stand-in trainer, at the moment when a round is committed."""

    round: int
    at_s: float
    """The time of the commit, on the machine's monotonic clock."""
    computed_s: float
    """The time spent in inner steps since the peer started."""
    waited_s: float
    """The time since the peer started in which the trainer had work but no processor."""
    planned_steps: int
    """The number of inner steps that the charter plans for a round."""
    round_s: float
    """The time from this peer's update to its new base."""
    parts: int
    """The number of chunks times the number of peers."""
    counted_parts: int
    """How many of those parts were included in a mean."""


class Worker(Protocol):
    """One peer of the engine under test. The harness calls `prepare` once, then `round` repeatedly, then `close`."""

    async def prepare(self, context: WorkerContext) -> None:
        """Connect to the other peers. All work that is done once for a run, and not in every round, belongs here."""
        ...

    async def round(self) -> RoundFigures | JoinFigures | CommitFigures:
        """Average the context's vector over all peers, with equal weights. The engine may overwrite the vector.

        A newcomer downloads the state instead, and a peer with a stand-in trainer waits for the next commit.
        """
        ...

    async def collect(self) -> None:
        """Copy the average into the context's vector if it is stored elsewhere. This is not timed."""

    async def close(self) -> None:
        """Leave the swarm. Processes that are still running shortly afterwards are killed."""
        ...
