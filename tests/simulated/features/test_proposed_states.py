"""Tests that peers keep the state of a proposed rollback while the founders sign it."""

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarm.governance.invitations import VALID_S
from swarm.node import proposals, proposed_states
from swarm.node.proposed_states import FOR_ROLLBACK, MAX_KEPT_PER_FOUNDER
from tests.charters import consortium_charter
from tests.simulated.features.commands import run_rollback, run_sign_open, unanimous_founders
from tests.simulated.features.helpers import ONE_CHUNK
from tests.simulated.swarm_helpers import has_noted, in_virtual_time, round_context, wait_until
from tests.simulation import Simulation

pytestmark = pytest.mark.usefixtures("simulated_date", "in_temporary_folder")

CHARTER = replace(consortium_charter(genesis=3, members=3, elements=ONE_CHUNK), founders=unanimous_founders(3))
CHECKPOINT = 6
WANTED = 8
PROPOSED_AFTER = 13
FORGOTTEN_BY = 20
"""By this round, peers have only the checkpoints of rounds 12 and 18, unless they keep another one."""


class Founders(Simulation):
    """Three founders' peers, which store their boards in the current folder."""

    def __init__(self) -> None:
        super().__init__(CHARTER)
        self.training_s = lambda: 5.0
        self.free_bytes = 10**12

    async def start_members(self, *numbers: int) -> None:
        """Start peers in the same steps as a node's process."""
        for number in numbers:
            peer = await self.start(number)
            peer.store.pinned.clear()  # The simulated store outlives its process, and a real one does not.
            proposed_states.pin_stored(peer.store, Path(f"board-{number}"))
        for number in numbers:
            engine = self.peers[number].engine
            await wait_until(lambda: bool(engine.background_tasks))  # noqa: B023
            board = proposals.open_board(engine, Path(f"board-{number}"))
            keeping = proposed_states.keep_pinned(round_context(self, number), board, lambda: self.free_bytes)
            engine.background_tasks.append(asyncio.create_task(keeping))

    def kept_rounds(self) -> set[int]:
        return {rounds[-1] for rounds in self.peers[0].store.pinned[FOR_ROLLBACK]}


async def start_founders() -> Founders:
    sim = Founders()
    await sim.start_members(0, 1, 2)
    await sim.until_round(PROPOSED_AFTER)
    return sim


@in_virtual_time
async def test_last_founder_signs_long_after_the_proposal_and_a_restart_of_the_only_holder() -> None:
    sim = await start_founders()
    await run_rollback(sim, to_round=WANTED)
    sim.kill(2)
    for number in (0, 1):
        sim.peers[number].engine.background_tasks[-1].cancel()
        sim.peers[number].store.pinned.clear()
    await sim.until_round(FORGOTTEN_BY, 0, 1)
    assert CHECKPOINT not in sim.peers[0].store.snapshots()

    await sim.start_members(2)
    await sim.until_round(FORGOTTEN_BY + 12)
    await run_sign_open(sim, member=1)
    outcome = await run_sign_open(sim, member=2)

    assert outcome.fields["round"] == WANTED
    assert outcome.fields["committed"] > WANTED
    await wait_until(lambda: not sim.peers[2].store.pinned[FOR_ROLLBACK])
    await sim.finish()


@in_virtual_time
async def test_flood_of_proposals_keeps_few_states_and_displaces_none_of_another_founder() -> None:
    sim = await start_founders()
    await run_rollback(sim, to_round=WANTED, member=1)

    flood = range(PROPOSED_AFTER, PROPOSED_AFTER + 4)
    for number in flood:
        await sim.until_round(number + 2)
        await run_rollback(sim, to_round=number)

    assert sim.kept_rounds() == {WANTED, *flood[-MAX_KEPT_PER_FOUNDER:]}
    await sim.finish()


@in_virtual_time
async def test_nearly_full_disk_keeps_the_state_with_the_most_signatures_and_warns() -> None:
    sim = await start_founders()
    await run_rollback(sim, to_round=CHECKPOINT, member=1)
    await run_sign_open(sim, member=2)
    await sim.until_round(PROPOSED_AFTER + 2)
    await run_rollback(sim, to_round=2 * CHECKPOINT)
    assert sim.kept_rounds() == {CHECKPOINT, 2 * CHECKPOINT}

    sim.free_bytes = 3 * sim.run_info.state_bytes
    await wait_until(lambda: has_noted(sim, 0, "too full to keep the state for a proposed rollback"))

    assert sim.kept_rounds() == {CHECKPOINT}
    await sim.finish()


@in_virtual_time
async def test_state_is_deleted_when_its_proposal_expires() -> None:
    sim = await start_founders()
    await run_rollback(sim, to_round=WANTED)
    await sim.until_round(FORGOTTEN_BY)
    assert CHECKPOINT in sim.peers[0].store.snapshots()

    sim.skipped_s += VALID_S
    await wait_until(lambda: not sim.kept_rounds())

    assert CHECKPOINT not in sim.peers[0].store.snapshots()
    await sim.finish()
