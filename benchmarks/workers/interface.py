"""The interface of an engine under test: the `Worker` protocol, the plan of a bench, and each worker's seat in it.

A worker's class is imported by name inside a process of its own, one per peer. So an engine may start whatever threads
and child processes it likes: all of them are counted, and all of them die with the bench.
"""

import asyncio
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, Protocol

import torch

from benchmarks.overlap.rows import Played

_POLL_S = 0.02


@dataclass(frozen=True, slots=True)
class Rendezvous:
    """An empty folder that the workers of one bench share, to tell each other where they listen."""

    folder: Path

    def publish(self, name: str, text: str) -> None:
        """Makes `text` readable to the others under `name`, all of it or nothing."""
        draft = self.folder / f".{name}"
        draft.write_text(text)
        draft.rename(self.folder / name)

    async def read(self, name: str) -> str:
        """Waits until another worker has published `name`; the harness bounds the wait."""
        while not (self.folder / name).exists():  # noqa: ASYNC110 (another process publishes)
            await asyncio.sleep(_POLL_S)
        return (self.folder / name).read_text()


@dataclass(frozen=True, slots=True, kw_only=True)
class Site:
    """A peer's place, and the run's rules about places; the default is one region on loopback."""

    namespace: Path | None = None
    """A network namespace as a file, to move into before the engine is imported."""
    listen: str = "127.0.0.1"
    """The IPv4 address that the others reach this peer at."""
    jurisdiction: str = "DE"
    """Peers of one jurisdiction form a region."""
    levels: Literal[1, 2] = 2
    """2: regions first, then across borders; 1: every peer reduces with every other. The same for all peers."""
    min_contributors: int = 1
    """Members an aggregate must hold to cross a border; the same for all peers."""
    worker: str = ""
    played: Played | None = None
    """The run that a stand-in trainer plays; None: the harness hands over vectors."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The workers of one bench. It crosses the border of their processes, so it holds plain values only."""

    worker: str = ""
    """A `Worker`, as `module:Class`, for the sites that name none."""
    sites: tuple[Site, ...]
    """One for each peer."""
    codec: str
    """An engine that does not have it raises ValueError in `prepare`."""
    elements: int
    chunk_elements: int = 262_144
    fragments: int = 1
    """Parts of the vector, of which a round averages one; engines that know no parts average all."""
    threads: int = 1
    """Torch threads per peer."""
    timeout_s: float = 300.0
    """For each command of a round."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerContext:
    """One peer's place in a bench."""

    plan: Plan
    rank: int
    rendezvous: Rendezvous
    vector: torch.Tensor
    """Float32 input, shape (N,), filled anew before each round; an engine may move it to shared memory."""

    @property
    def world_size(self) -> int:
        return len(self.plan.sites)

    @property
    def site(self) -> Site:
        return self.plan.sites[self.rank]

    async def exchange(self, name: str, text: str = "") -> list[str]:
        """Waits until every worker has given its text under this name, and returns them in the order of ranks."""
        self.rendezvous.publish(f"{name}-{self.rank}", text)
        return [await self.rendezvous.read(f"{name}-{rank}") for rank in range(self.world_size)]


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundFigures:
    """An engine's own figures of a round; the harness measures all others from outside."""

    form_s: float
    """From the call until this peer knew its group."""
    data_s: float
    """From then until this peer held the average."""
    commit_s: float = 0.0
    """From then until the result was agreed and acted on; 0 for engines that only average."""
    closed_bytes: int = 0
    """Sent on connections that were used in the round and are closed by now; the harness cannot see these bytes."""
    abroad_bytes: int = 0
    """Bytes of frames to peers of other jurisdictions, as a ledger counts them; 0 if the engine does not say."""
    commit_cpu_s: float = 0.0
    """CPU seconds for acting on the average, such as an outer step; 0 for engines that only average."""
    node_cpu_s: float = 0.0
    loop_cpu_s: float = 0.0
    """CPU seconds of the engine's process, and of its event loop's thread; 0 if the engine does not say."""
    stall_s: float = 0.0
    """The longest time for which that loop ran no timer."""
    named_bytes: int = 0
    """Bytes of the vectors that any engine needs besides its input: residual, result, encoded result, base and outer
    state; 0 if the engine does not say.
    """
    group_size: int
    """Peers in the group, this one included; fewer than `world` makes the round incomplete."""

    def __post_init__(self) -> None:
        assert self.form_s >= 0 and self.data_s > 0, (self.form_s, self.data_s)


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinFigures:
    """A newcomer's download of the state."""

    download_s: float
    """From its first question to the last verified piece."""
    ready_s: float
    """From its first question until the state was saved on disk, verified."""
    state_bytes: int
    received_bytes: int
    """Records and pieces, wrong pieces included."""
    is_right: bool
    """Whether the state is that of the donors, bit for bit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CommitFigures:
    """Figures of a peer with a stand-in trainer when a round is committed."""

    round: int
    at_s: float
    """By the machine's monotonic clock."""
    computed_s: float
    """Inside inner steps, since the peer began."""
    waited_s: float
    """Seconds between steps in which the trainer had work and no processor, since the peer began."""
    planned_steps: int
    """Inner steps of a round, by the charter."""
    round_s: float
    """From this peer's update to its new base."""
    parts: int
    """Chunks times peers."""
    counted_parts: int


class Worker(Protocol):
    """One peer of the engine under test. Called strictly in the order prepare, round, round, ..., close."""

    async def prepare(self, context: WorkerContext) -> None:
        """Connects to the others. Everything that is paid once per run and not per round belongs here."""
        ...

    async def round(self) -> RoundFigures | JoinFigures | CommitFigures:
        """Averages `seat.vector` over all peers with equal weights; an engine may use its memory as it likes.

        A newcomer downloads the state instead. A peer with a stand-in trainer waits for the next commit.
        """
        ...

    async def collect(self) -> None:
        """Puts the average into `seat.vector`, if it lies elsewhere: for the check, after the clock has stopped."""

    async def close(self) -> None:
        """Leaves the swarm. Processes that still run a little later are killed."""
        ...
