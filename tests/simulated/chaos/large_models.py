"""Simulates models whose rounds take minutes, by scaling bytes and rates down alike so that all times stay real.

Links, disks and processors have fixed rates in bytes a second, and the deadlines are those of `charter new`.
"""

import asyncio
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from unittest.mock import patch

import msgspec

from benchmarks.memory_network import Link
from swarm.chain.run import Run
from swarm.charter.manifest import MEASURED_DEADLINES, Deadlines, Reduce
from swarm.round import replica
from swarm.round.checks import MeanChecks
from swarm.storage.head import Head, Successor, compute_successor
from swarm.vector.grid import Buffer
from swarm.vector.outer import OuterStep
from tests.simulation import REGIONS, Simulation, make_charter

ELEMENTS = 163_840
CHUNK_ELEMENTS = 1024
"""160 chunks: more than owners keep open at a time."""
DISK_BYTES_PER_S = 200e6
WORK_BYTES_PER_S = 500e6
"""Rate at which the outer step goes through the state and hashes it."""


class SizedSimulation(Simulation):
    """Simulates peers with a model of the given number of parameters, all on links of one rate."""

    def __init__(
        self, parameters: int, *, mbit_s: float, peers: int, deadlines: Deadlines = MEASURED_DEADLINES, seed: int = 1
    ) -> None:
        self.scale = parameters / ELEMENTS
        charter = msgspec.structs.replace(
            make_charter(peers, elements=ELEMENTS, chunk_elements=CHUNK_ELEMENTS, regions=REGIONS[:1]),
            reduce=Reduce(chunk_elements=CHUNK_ELEMENTS),
            deadlines=msgspec.structs.replace(deadlines, slowest_bps=round(deadlines.slowest_bps / self.scale)),
        )
        super().__init__(charter, seed=seed, link=Link(window_bytes=4 * CHUNK_ELEMENTS))
        self.disk_bytes_per_s = DISK_BYTES_PER_S / self.scale
        self.training_s = lambda: self.random.uniform(60.0, 90.0)
        self._mbit_s = mbit_s

    async def start_all(self, slower: dict[int, float] | None = None) -> None:
        """Starts the genesis peers; `slower` says how many times slower the links of some are."""
        for number in range(len(self.charter.genesis.peers)):
            factor = (slower or {}).get(number, 1.0)
            self.network.limit_link(self._machine(number).id, self._mbit_s * 1e6 / 8 / self.scale / factor)
            await self.start(number)

    async def until_reducing(self, round_number: int, for_s: float) -> None:
        """Wait until all peers have been in a round's all-reduce for `for_s` seconds."""
        await self.until_round(round_number - 1, within_s=10_000)
        while not all(self._is_reducing(number, round_number) for number in self.peers):  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(1)
        await asyncio.sleep(for_s)

    def _is_reducing(self, number: int, round_number: int) -> bool:
        engine = self.peers[number].engine
        reduction = None if engine is None or engine.ctx is None else engine.ctx.aggregator.reduction
        return reduction is not None and reduction.roster.round == round_number

    def left_out(self, round_number: int) -> set[int]:
        """Peers that are missing in some chunk of a round."""
        decided = self.decided(0, round_number)
        counted = {decided.roster.contributors(bitmap) for bitmap in decided.value.contributors}
        whole = set.intersection(*map(set, counted))
        return {number for number, peer in self.peers.items() if decided.roster.index.get(peer.id) not in whole}

    def counted_share(self, round_number: int) -> float:
        """Share of a round's parts that went into its results."""
        decided = self.decided(0, round_number)
        counted = [len(decided.roster.contributors(bitmap)) for bitmap in decided.value.contributors]
        return sum(counted) / len(counted) / len(self.peers)

    @contextmanager
    def at_work(self) -> Generator[None]:
        """The outer step takes as long as processors take for a state of that size."""

        async def slowly(
            run: Run, head: Head, results: Sequence[Buffer], peers: Sequence[float], step: OuterStep | None
        ) -> Successor:
            await asyncio.sleep(4 * ELEMENTS * (1 + run.outer_optimizer.vectors) * self.scale / WORK_BYTES_PER_S)
            return await compute_successor(run, head, results, peers, step)

        # An owner's signature is a third of a chunk here, and a thousandth of a real one.
        with (
            patch.object(replica, "compute_successor", slowly),
            patch.object(MeanChecks, "create_inspector", lambda *_: None),
        ):
            yield
