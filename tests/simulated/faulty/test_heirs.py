"""Tests that nobody is named in a verified run when an owner crashes, and its *heirs* take over its chunks."""

from typing import Any

import pytest

from swarm import events
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.round.checking.sample_check import RosterMeans
from tests.charters import FOUR_MEMBERS
from tests.long import lab_after
from tests.simulated.faulty.scenario import TWO_REGIONS, Layout, running_scenario
from tests.simulated.swarm_helpers import frame_kind, in_virtual_time, swarm_events

FOUR_AND_THREE = ("DE", *TWO_REGIONS)
"""The first region keeps enough members for its sums to cross the border."""


@pytest.mark.parametrize(
    ("countries", "last_frame", "count"),
    lab_after(
        2,
        [
            (FOUR_MEMBERS, "ChunkResult", 2),
            (FOUR_AND_THREE, "ChunkResult", 1),
            (FOUR_MEMBERS, "Part", 1),
            (FOUR_MEMBERS, "Part", 5),
            (FOUR_AND_THREE, "Part", 4),
            (FOUR_AND_THREE, "Sum", 1),
        ],
    ),
)
@in_virtual_time
async def test_the_means_of_heirs_are_recomputed_and_nobody_is_named(
    countries: tuple[str, ...], last_frame: str, count: int
) -> None:
    """The owner dies as it sends its frame number `count` of the kind `last_frame`."""
    async with running_scenario(Layout(countries=countries, chunks=8)) as scenario:
        sim = scenario.sim
        checked: set[tuple[int, int, PeerId]] = set()

        def kill_at_frame(source: PeerId, _target: PeerId, frame: bytes) -> None:
            if source == scenario.faulty_id and frame_kind(frame) == last_frame:
                scenario.strikes["frames"] += 1
                if scenario.strikes["frames"] == count:
                    sim.kill(scenario.faulty)

        async def note_check(honest: Any, means: RosterMeans, signed: wire.Sealed, *rest: Any) -> Any:
            examined = await honest(means, signed, *rest)
            checked.add((means.roster.round, wire.decode(signed.payload, wire.MeanMade).chunk, signed.author))
            return examined

        sim.network.on_frame = kill_at_frame
        scenario.override(RosterMeans, "examine", lambda *_: True, note_check)
        outcome = await scenario.observe(rounds=2)

    takeovers = swarm_events(sim, events.ChunkTakenOver, scenario.honest)
    assert checked & {(takeover.round, takeover.chunk, takeover.owner) for takeover in takeovers}
    assert outcome.rounds == 2
    assert not outcome.named_by
    assert not outcome.proofs
    assert not outcome.false_accusations
