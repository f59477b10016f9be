"""Simulates models whose rounds take minutes, by scaling bytes and rates down alike so that all times stay real.

Links, disks and processors have fixed rates in bytes a second, and the deadlines are those of `found`.
"""

import asyncio
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from statistics import fmean
from unittest.mock import patch

import msgspec

from benchmarks.memory_network import Link
from swarm.chain.run import Run
from swarm.charter.manifest import MEASURED_DEADLINES, Deadlines
from swarm.round import replica
from swarm.storage.head import Head, Successor, compute_successor
from swarm.vector.grid import Buffer
from swarm.vector.outer import OuterStep
from tests.charters import consortium_charter
from tests.simulated.swarm_helpers import contributors_by_chunk
from tests.simulation import Simulation

CHUNK_ELEMENTS = 8192
"""Large enough that a signature adds little to a chunk, as for a real model."""
ELEMENTS = 80 * CHUNK_ELEMENTS
"""The real size of the simulated vector, which has more chunks than owners keep open at a time."""
DISK_BYTES_PER_S = 200e6
OUTER_STEP_BYTES_PER_S = 500e6
"""The rate at which the outer step goes through the state and hashes it."""
PATIENCE_S = 10_000
"""A limit on virtual time that no healthy round comes near."""


class LargeModelSimulation(Simulation):
    """Simulates peers with a model of the given number of parameters, all on links of one rate."""

    def __init__(
        self, parameters: int, *, mbit_s: float, peers: int, deadlines: Deadlines = MEASURED_DEADLINES, seed: int = 1
    ) -> None:
        self.scale = parameters / ELEMENTS
        """How many parameters of the model one simulated element stands for."""
        charter = msgspec.structs.replace(
            consortium_charter(peers, elements=ELEMENTS, chunk_elements=CHUNK_ELEMENTS),
            deadlines=msgspec.structs.replace(deadlines, slowest_bps=round(deadlines.slowest_bps / self.scale)),
        )
        super().__init__(charter, seed=seed, link=Link(window_bytes=2 * CHUNK_ELEMENTS))
        self.disk_bytes_per_s = DISK_BYTES_PER_S / self.scale
        self.training_s = lambda: self.random.uniform(60.0, 90.0)
        self._link_bytes_per_s = mbit_s * 1e6 / 8 / self.scale

    async def start_all(self, slowdowns: dict[int, float] | None = None) -> None:
        """Start the genesis peers. `slowdowns` says, by peer number, how many times slower some links are."""
        slowdowns = slowdowns or {}
        for number in range(len(self.charter.genesis.peers)):
            self.network.limit_link(self._machine(number).id, self._link_bytes_per_s / slowdowns.get(number, 1.0))
            await self.start(number)

    async def until_reducing(self, round_number: int, for_s: float) -> None:
        """Wait until all peers have been in a round's all-reduce for `for_s` seconds."""
        await self.until_round(round_number - 1, within_s=PATIENCE_S)
        while not all(self._is_reducing(number, round_number) for number in self.peers):  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(1)
        await asyncio.sleep(for_s)

    def _is_reducing(self, number: int, round_number: int) -> bool:
        engine = self.peers[number].engine
        if engine is None or engine.ctx is None:
            return False
        reduction = engine.ctx.aggregator.reduction
        return reduction is not None and reduction.roster.round == round_number

    def left_out(self, round_number: int) -> set[int]:
        """Return the peers whose update is missing from some chunk of a round."""
        in_every_chunk = set.intersection(*contributors_by_chunk(self.decided(0, round_number)))
        return {number for number, peer in self.peers.items() if peer.id not in in_every_chunk}

    def counted_share(self, round_number: int) -> float:
        """Return the share of the peers that the average chunk of a round has counted."""
        chunks = contributors_by_chunk(self.decided(0, round_number))
        return fmean(len(contributors) for contributors in chunks) / len(self.peers)

    @contextmanager
    def real_costs(self) -> Generator[None]:
        """Make the outer step take as long as for the real model."""

        async def compute_slowly(
            run: Run, head: Head, results: Sequence[Buffer], peers: Sequence[float], step: OuterStep | None
        ) -> Successor:
            state_bytes = 4 * ELEMENTS * (1 + run.outer_optimizer.vectors) * self.scale
            await asyncio.sleep(state_bytes / OUTER_STEP_BYTES_PER_S)
            return await compute_successor(run, head, results, peers, step)

        with patch.object(replica, "compute_successor", compute_slowly):
            yield
