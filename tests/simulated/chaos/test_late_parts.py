"""Tests that parts which arrive too late to count change nothing. They are received so that deadlines can adapt."""

import asyncio
from typing import Any

import pytest

from benchmarks.memory_network import Link, run_virtual
from benchmarks.shared_work import memoised
from swarm import events
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.wire import Frame
from swarm.node.training.updates import UpdateTracker
from swarm.sovereignty.permit import Permit
from swarm.storage.residual import Residual
from tests.simulation import Simulation, make_charter

SLOW = 2


def test_late_parts_leave_the_residual_unchanged_until_the_next_update(monkeypatch: pytest.MonkeyPatch) -> None:
    """No part of an update goes out under a permit for the one before it."""
    send = AuditedStream.send
    end = UpdateTracker.end_round
    adding = Residual.add_to
    slow: set[str] = set()
    carried: dict[Residual, list[Any]] = {}
    late = 0
    compared = 0

    async def send_slowly(self: AuditedStream, frame: Frame, permit: Permit | None = None) -> None:
        nonlocal late
        if isinstance(frame, wire.Part) and self._stream.local in slow:  # type: ignore[attr-defined]
            await asyncio.sleep(0.2)
            if sim.peers[SLOW].engine.ctx.aggregator.reduction.delivery.is_committed:
                late += 1
        await send(self, frame, permit)

    async def end_and_note(self: UpdateTracker, *what: Any) -> None:
        await end(self, *what)
        carried[self._residual] = [*self._residual._by_fragment]

    async def compare_and_add(self: Residual, *what: Any) -> None:
        nonlocal compared
        if self in carried:
            assert carried.pop(self) == self._by_fragment
            compared += 1
        await adding(self, *what)

    monkeypatch.setattr(AuditedStream, "send", send_slowly)
    monkeypatch.setattr(UpdateTracker, "end_round", end_and_note)
    monkeypatch.setattr(Residual, "add_to", compare_and_add)
    sim: Simulation

    async def main() -> None:
        nonlocal sim
        sim = Simulation(make_charter(3, chunk_elements=128), seed=1, link=Link(window_bytes=100))
        sim.training_s = lambda: 3.0
        for number in range(3):
            await sim.start(number)
        await sim.until_round(6)
        slow.add(sim.peers[SLOW].id)
        await sim.until_round(12, within_s=200)
        left_out = [event for event in sim.peers[0].events_of(events.PeerLost) if event.peer == sim.peers[SLOW].id]
        assert left_out
        assert late
        assert compared >= 30
        await sim.finish()
        sim.check()

    with memoised():
        run_virtual(main())


def test_uncommitted_attempt_is_discarded_when_its_round_ends(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise the attempt might continue elsewhere, such as beyond a partition, and count this peer's empty parts."""

    async def main() -> None:
        sim = Simulation(make_charter(3), seed=1)
        for number in range(3):
            await sim.start(number)
        await sim.until_round(3)
        ctx = sim.peers[0].engine.ctx
        here = ctx.aggregator.reduction
        assert here is not None
        assert here.delivery.is_committed
        others = sim.decided(0, here.roster.round - 1)
        with monkeypatch.context() as patch:
            patch.setattr(ctx.replica.archive, "committed", lambda _round: others)
            ctx.begin_round()
        assert ctx.aggregator.reduction is None
        await sim.finish()

    run_virtual(main())
