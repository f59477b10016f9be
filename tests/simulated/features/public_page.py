"""Follows a simulated run with its public page."""

import itertools
import os
from pathlib import Path

from peers.tools.page.figures import Figures
from peers.tools.page.page import FigureTracker, SourceStatus
from swarm.net import wire
from swarm.storage.store import DiskStore
from tests.simulation import CREATED_S, Simulation

NOW_S = CREATED_S + 5000


class PublicPage:
    """The page of a real state folder, into which the records of the simulated peer 0 are copied."""

    def __init__(self, sim: Simulation, folder: Path) -> None:
        self.sim = sim
        self.store = DiskStore(folder)
        self.now_s = float(NOW_S)
        self.tracker = self.make_tracker(cache_name="sums")

    def make_tracker(self, cache_name: str) -> FigureTracker:
        folder = self.store.folder
        return FigureTracker(self.sim.run_info, folder, folder / cache_name, invite=None, wall_clock=lambda: self.now_s)

    async def update(self, names: tuple[wire.Sealed, ...] = ()) -> Figures:
        """Copy the current records, and return the page's figures, which must have changed."""
        await self._copy_chain()
        figures = await self.tracker.refresh(SourceStatus(names), report=lambda text: None)
        assert figures is not None
        return figures

    async def _copy_chain(self) -> None:
        source = self.sim.peers[0].store
        for round_number in itertools.count(1):
            record = source.load_record(round_number)
            copy = self.store.load_record(round_number)
            if record is None and copy is None:
                break
            if copy != record:
                self.store.set_aside_record(round_number)
            if copy != record and record is not None:
                await self.store.save_record(round_number, record)
                # The page takes a round's time from its file.
                os.utime(self.store.folder / "records" / f"{round_number:09d}", (self.now_s, self.now_s))

        restarts = source.load_restarts()
        if restarts is not None:
            await self.store.save_restarts(restarts)
