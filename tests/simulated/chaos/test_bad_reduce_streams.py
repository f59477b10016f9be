"""Tests that honest peers refuse and report a rogue peer that misuses the all-reduce's streams or sends bad results.

A *lane* is a stream from a peer to the owner of some chunks. The peer sends its *parts* of those chunks on it, and the
owner returns their means as *results*.
"""

import asyncio
from collections.abc import Awaitable, Callable

import msgspec
import pytest

from swarm import events
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.reduce.reduction import Reduction
from tests.charters import consortium_charter
from tests.simulated.chaos.rogue import (
    HONEST,
    NAN_BFLOAT16,
    NEWCOMER_ID,
    ROGUE_ID,
    RogueNewcomer,
    is_rogue,
    start_swarm_with_rogue,
    with_first_bfloat16,
)
from tests.simulated.swarm_helpers import (
    finish_and_check,
    id_of,
    in_virtual_time,
    latest_round,
    refusal_reasons,
    round_context,
    start_swarm,
    swarm_events,
    wait_until,
)
from tests.simulation import Simulation


def check_refusals(sim: Simulation, *, of_peer: str, reason: str) -> None:
    """Check that the honest peers have refused frames, and only those of one peer, for one reason."""
    refusals = swarm_events(sim, events.FrameRefused, HONEST)
    assert {refusal.peer for refusal in refusals} == {of_peer}
    for refusal in refusals:
        assert reason in refusal.reason


async def open_lane(reduction: Reduction, owner: int) -> AuditedStream:
    request = wire.OpenReduce(reduction.roster.round, reduction.roster.ballot)
    return await reduction._caller.open_bulk(reduction.roster.peers[owner], request, limit_s=5.0)


def first_part(reduction: Reduction) -> wire.Part:
    return reduction._attempt.encode_part(0)


async def send_one_part_on_two_lanes(reduction: Reduction) -> None:
    owner = reduction.plan.upstream(reduction.index, 0, set())
    contribution = reduction.delivery.contribution
    if owner is not None and contribution is not None:
        for _ in range(2):
            lane = await open_lane(reduction, owner)
            await lane.send(first_part(reduction), contribution.permit)


async def send_part_that_claims_a_weight(reduction: Reduction) -> None:
    other_peer = 1 if reduction.index == 0 else 0
    lane = await open_lane(reduction, other_peer)
    fields = msgspec.msgpack.decode(wire.encode(first_part(reduction)))
    fields["weight"] = 10**9
    await lane._stream.send(msgspec.msgpack.encode(fields))


@pytest.mark.parametrize(
    ("misbehave", "reason"),
    [(send_one_part_on_two_lanes, "was sent before"), (send_part_that_claims_a_weight, "unknown field")],
)
@in_virtual_time
async def test_misuse_of_a_lane_is_refused_and_reported(
    misbehave: Callable[[Reduction], Awaitable[None]], reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    real_run = Reduction.run

    async def run(reduction: Reduction) -> None:
        if is_rogue(reduction):
            await misbehave(reduction)
            await asyncio.sleep(1000)
        else:
            await real_run(reduction)

    monkeypatch.setattr(Reduction, "run", run)

    sim = await start_swarm_with_rogue()
    await sim.until_round(2, *HONEST, within_s=120)

    check_refusals(sim, of_peer=ROGUE_ID, reason=reason)
    await finish_and_check(sim)


@in_virtual_time
async def test_an_owner_that_gives_a_bad_result_is_refused_and_its_chunks_are_taken_over(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    real_send_result = Reduction.send_result

    async def send_result(reduction: Reduction, stream: AuditedStream, result: wire.ChunkResult) -> None:
        if is_rogue(reduction):
            result = msgspec.structs.replace(result, data=memoryview(with_first_bfloat16(result.data, NAN_BFLOAT16)))
        await real_send_result(reduction, stream, result)

    monkeypatch.setattr(Reduction, "send_result", send_result)

    sim = await start_swarm_with_rogue()
    await sim.until_round(2, *HONEST, within_s=120)

    check_refusals(sim, of_peer=ROGUE_ID, reason="its owner has signed")
    lost_owners = {event.peer for event in swarm_events(sim, events.PeerLost, HONEST) if event.role == "owner"}
    assert ROGUE_ID in lost_owners
    await finish_and_check(sim)


@in_virtual_time
async def test_lane_for_a_past_round_is_tolerated_only_from_its_participants() -> None:
    sim = await start_swarm(consortium_charter(3), seed=1, until_round=3)
    lane_of_round_1 = wire.OpenReduce(1, sim.decided(0, 1).roster.ballot)

    # Peer 1 took part in that round.
    await round_context(sim, 1).peer.caller.open_bulk(id_of(0), lane_of_round_1, limit_s=5.0)
    await sim.until_round(latest_round(sim) + 1)
    assert not refusal_reasons(sim)

    # The newcomer did not.
    await RogueNewcomer(sim).send(0, lane_of_round_1)
    await wait_until(lambda: refusal_reasons(sim), every_s=0.01, within_s=100)
    assert len(refusal_reasons(sim)) == 1
    check_refusals(sim, of_peer=NEWCOMER_ID, reason="took no part")
    await finish_and_check(sim)
