"""Runs a small swarm with secure sums in groups, in which a test can disturb one round."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from swarm import events
from swarm.charter.manifest import Charter
from swarm.reduce.grouping import divide_roster
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.simulated.chaos.secure_tap import SecureSumTap, committed_mean, record_quantised_parts, track_spent_updates
from tests.simulated.swarm_helpers import (
    contributors_by_chunk,
    id_of,
    number_of,
    round_context,
    swarm_events,
)
from tests.simulation import REGIONS, Simulation

CHUNKS = 5
CHUNK_ELEMENTS = 256
FAULTY_ROUND = 2
ONE_GROUP = (5, 16)
TWO_GROUPS = (8, 4)
"""The number of peers, and the charter's `group_size`."""


def grouped_charter(peers: int, group_size: int, *, across_regions: bool = True) -> Charter:
    charter = consortium_charter(
        peers,
        is_secure=True,
        elements=CHUNKS * CHUNK_ELEMENTS,
        chunk_elements=CHUNK_ELEMENTS,
        codec="float32",
        regions=REGIONS,
    )
    return change_charter(charter, aggregation={"across_regions": across_regions, "group_size": group_size})


class GroupedRun:
    """A swarm in two regions, which records what each peer has put into each sum."""

    def __init__(self, patch: pytest.MonkeyPatch, charter: Charter, rounds: int = 3, seed: int = 5) -> None:
        self.sim = Simulation(charter, seed=seed, rounds=rounds)
        self.tap = SecureSumTap(self.sim)
        self.rounds = rounds
        self.spent = track_spent_updates(patch)
        self._patch = patch
        self._quantised = record_quantised_parts(patch)

    async def start(self) -> None:
        """Commit the rounds before `FAULTY_ROUND`."""
        peers = len(self.sim.charter.genesis.peers)
        self.sim.network.on_frame = self.tap.on_frame
        for number in range(peers):
            await self.sim.start(number, jurisdiction="DE" if number < peers // 2 else "JP")
        await self.sim.until_round(FAULTY_ROUND - 1)
        self.leader = number_of(self.sim, round_context(self.sim, 0).ballot(1).leader)
        self.followers = [number for number in self.sim.peers if number != self.leader]

    def kill_at(self, victim: int, frame_kind: str, nth: int = 1) -> None:
        """Kill a peer when it sends its `nth` frame of a kind."""
        self.tap.source, self.tap.kind, self.tap.nth = id_of(victim), frame_kind, nth

    def in_first_attempt(
        self, owner: Any, name: str, driver_of: Callable[..., Any], faulty: Callable[..., Any]
    ) -> None:
        """Replace a function during the first attempt at `FAULTY_ROUND`. `faulty` gets the real one and the peer."""
        real = getattr(owner, name)

        def dispatch(*arguments: Any) -> Any:
            holder = driver_of(*arguments)
            if (holder.roster.round, holder.roster.ballot.attempt) != (FAULTY_ROUND, 1):
                return real(*arguments)
            return faulty(real, number_of(self.sim, holder.roster.peers[holder.index]), *arguments)

        self._patch.setattr(owner, name, dispatch)

    async def finish(self, *numbers: int) -> None:
        """Commit all rounds, and check that every chunk is exactly the mean of what its contributors have put in."""
        await self.sim.until_round(self.rounds, *numbers)
        for round_number in range(1, self.rounds + 1):
            decided = self.sim.decided(self.leader, round_number)
            if decided.value.is_empty:
                continue
            means_CE = committed_mean(self.sim, round_number, self.leader).reshape(CHUNKS, CHUNK_ELEMENTS)
            for chunk, bitmap in enumerate(decided.value.contributors):
                indices = decided.roster.contributors(bitmap)
                parts = [self._quantised[decided.roster.digest, index, chunk] for index in indices]
                np.testing.assert_allclose(means_CE[chunk], np.mean(parts, axis=0) if parts else 0, atol=1e-6)
        assert not swarm_events(self.sim, events.OwnerRefused), "an honest owner was blamed"
        self.sim.check()
        await self.sim.finish()

    def contributors(self, round_number: int = FAULTY_ROUND) -> list[frozenset[str]]:
        return [frozenset(peers) for peers in contributors_by_chunk(self.sim.decided(self.leader, round_number))]

    def quantised_update(self, number: int, round_number: int) -> np.ndarray:
        """Return what a peer has put into a round's committed sum."""
        roster = self.sim.decided(self.leader, round_number).roster
        index = roster.index[id_of(number)]
        return np.concatenate([self._quantised[roster.digest, index, chunk] for chunk in range(CHUNKS)])

    def attempts(self) -> int:
        return self.sim.decided(self.leader, FAULTY_ROUND).roster.ballot.attempt

    def failures(self) -> list[events.SecureSumEnded]:
        return swarm_events(self.sim, events.SecureSumEnded)

    def group_of(self, number: int) -> frozenset[str]:
        """Return the peers that shared a group with this one in `FAULTY_ROUND`."""
        roster = self.sim.decided(self.leader, FAULTY_ROUND).roster
        leaf = divide_roster(self.sim.run_info, roster).leaf_of(roster.index[id_of(number)])
        return frozenset(roster.peers[index] for index in leaf)


async def do_nothing() -> None:
    return None
