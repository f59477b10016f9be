"""Tests that a secure sum which opens after its attempt has failed takes nothing of a peer's next update.

An owner masks its own part only when it closes a sum, and a real trainer writes each update into the same memory.
"""

import asyncio

import pytest

from swarm.identity.peer_id import PeerId
from swarm.node.trainer_rounds import TrainerRounds
from swarm.reduce.reduction import Reduction
from swarm.reduce.secure.driver import SecureSumDriver
from swarm.reduce.secure.parts import MaskedParts
from swarm.round.attempts import lead
from swarm.round.context import Context
from swarm.round.outcome import AttemptError
from swarm.vector.codec_base import Encoded
from tests.charters import consortium_charter, masking_groups_of
from tests.governing import change_charter
from tests.simulated.swarm_helpers import in_virtual_time, start_peers
from tests.simulation import Simulation

PEERS = 4


@pytest.mark.parametrize("group_size", [16, 0], ids=["groups", "no groups"])
@in_virtual_time
async def test_peer_masks_nothing_more_once_its_trainer_replaces_the_update(
    group_size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader ends the first attempt when all have signed, and reveals its self-mask when all train again."""
    charter = change_charter(consortium_charter(PEERS, is_secure=True), aggregation=masking_groups_of(group_size))
    sim = Simulation(charter, seed=5, rounds=1)
    first_drivers: list[SecureSumDriver] = []
    all_reveal = asyncio.Event()
    replacing: set[PeerId] = set()
    all_replace = asyncio.Event()
    masked_too_late: list[PeerId] = []

    real_reveal = SecureSumDriver._reveal
    real_reduce = lead.reduce
    real_start_over = TrainerRounds.start_over
    real_encode_part = MaskedParts.encode_part

    async def reveal(driver: SecureSumDriver) -> None:
        if driver.roster.ballot.attempt == 1:
            first_drivers.append(driver)
            if len(first_drivers) == PEERS:
                all_reveal.set()
            if driver.roster.peers[driver.index] == driver.roster.ballot.leader:
                await driver.spend()
                await all_replace.wait()
        await real_reveal(driver)

    async def reduce_as_leader(ctx: Context, reduction: Reduction) -> None:
        if reduction.roster.ballot.attempt > 1:
            await real_reduce(ctx, reduction)
            return
        reducing = asyncio.create_task(real_reduce(ctx, reduction))
        await all_reveal.wait()
        reducing.cancel()
        raise AttemptError("the leader gives up")

    def start_over(trainer: TrainerRounds) -> None:
        real_start_over(trainer)
        replacing.add(trainer._ctx.me)
        if len(replacing) == PEERS:
            all_replace.set()

    def encode_part(parts: MaskedParts, chunk: int) -> Encoded:
        peer = parts.driver.roster.peers[parts.driver.index]
        if parts.driver in first_drivers and peer in replacing:
            masked_too_late.append(peer)
        return real_encode_part(parts, chunk)

    monkeypatch.setattr(SecureSumDriver, "_reveal", reveal)
    monkeypatch.setattr(lead, "reduce", reduce_as_leader)
    monkeypatch.setattr(TrainerRounds, "start_over", start_over)
    monkeypatch.setattr(MaskedParts, "encode_part", encode_part)

    await start_peers(sim, range(PEERS))
    await all_replace.wait()
    await asyncio.sleep(0.3)  # the self-mask arrives, and no trainer has its new update yet
    opened = [driver for driver in first_drivers if driver.opening is not None]
    await sim.until_round(1)

    assert len(opened) == PEERS
    assert masked_too_late == []
    sim.check()
    await sim.finish()
