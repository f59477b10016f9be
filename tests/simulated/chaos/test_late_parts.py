"""Tests that parts of an update which arrive too late to count change nothing.

A slow peer keeps sending the *parts* (chunks) of its update after the round is committed, so that their owners can
measure its link and adapt their deadlines. Its *residual* holds what no round has counted yet, and is added to its next
update.
"""

import asyncio
from typing import Any

import pytest

from benchmarks.memory_network import Link
from swarm import events
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.node.training.updates import UpdateTracker
from swarm.sovereignty.permit import Permit
from swarm.storage.residual import Residual
from tests.charters import consortium_charter
from tests.simulated.swarm_helpers import (
    finish_and_check,
    id_of,
    in_virtual_time,
    round_context,
    start_peers,
    start_swarm,
)
from tests.simulation import Simulation

SLOW_PEER = 2


class ResidualWatch:
    """Fails if any peer's residual changes between the end of a round and the next update."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.comparisons = 0
        at_end_of_round: dict[Residual, list[Any]] = {}
        real_end_round = UpdateTracker.end_round
        real_add_to = Residual.add_to

        async def end_round(tracker: UpdateTracker, *arguments: Any) -> None:
            await real_end_round(tracker, *arguments)
            at_end_of_round[tracker._residual] = list(tracker._residual._by_fragment)

        async def add_to(residual: Residual, *arguments: Any) -> None:
            if residual in at_end_of_round:
                assert residual._by_fragment == at_end_of_round.pop(residual)
                self.comparisons += 1
            await real_add_to(residual, *arguments)

        monkeypatch.setattr(UpdateTracker, "end_round", end_round)
        monkeypatch.setattr(Residual, "add_to", add_to)


@in_virtual_time
async def test_late_parts_leave_the_residual_unchanged_until_the_next_update(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a part of the next update could go out under the permit for the previous one."""
    watch = ResidualWatch(monkeypatch)
    sim = Simulation(consortium_charter(3, chunk_elements=256), seed=1, link=Link(window_bytes=100))
    sim.training_s = lambda: 3.0
    await start_peers(sim, range(3))
    await sim.until_round(6)

    real_send = AuditedStream.send
    late_parts = 0

    async def delay_slow_peers_parts(stream: AuditedStream, frame: wire.Frame, permit: Permit | None = None) -> None:
        nonlocal late_parts
        if isinstance(frame, wire.Part) and stream._stream.local == id_of(SLOW_PEER):  # type: ignore[attr-defined]
            await asyncio.sleep(0.8)
            if round_context(sim, SLOW_PEER).aggregator.reduction.delivery.is_committed:
                late_parts += 1
        await real_send(stream, frame, permit)

    monkeypatch.setattr(AuditedStream, "send", delay_slow_peers_parts)
    await sim.until_round(12, within_s=200)

    assert id_of(SLOW_PEER) in {event.peer for event in sim.peers[0].events_of(events.PeerLost)}
    assert late_parts > 0
    assert watch.comparisons >= 3 * 10, "three peers, in at least ten of the twelve rounds"
    await finish_and_check(sim)


@in_virtual_time
async def test_uncommitted_attempt_is_discarded_when_its_round_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the attempt might continue elsewhere, such as beyond a partition, and count this peer's empty parts."""
    sim = await start_swarm(consortium_charter(3), seed=1, until_round=3)
    ctx = round_context(sim, 0)
    reduction = ctx.aggregator.reduction
    assert reduction is not None
    assert reduction.delivery.is_committed, "a committed all-reduce is kept, for its late parts"

    # Pretend that the round was committed with another roster.
    other_record = sim.decided(0, reduction.roster.round - 1)
    with monkeypatch.context() as patch:
        patch.setattr(ctx.replica.archive, "committed", lambda _round: other_record)
        ctx.begin_round()

    assert ctx.aggregator.reduction is None
    await sim.finish()
