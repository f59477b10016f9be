"""Tests that honest peers refuse and report a peer that misuses all-reduce streams (lanes) or sends bad results."""

import asyncio
from collections.abc import Awaitable, Callable

import msgspec
import pytest

from benchmarks.memory_network import run_virtual
from benchmarks.shared_work import memoised
from swarm import events
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.reduce.reduction import Reduction
from tests.simulated.chaos.bad_frames import HONEST, NAN_BF16, ROGUE, first_scale, four
from tests.simulated.chaos.rogue import Rogue, ctx_of, until
from tests.simulation import Simulation, make_charter, peer_identity


def refused_by(sim: Simulation) -> set[tuple[str, str]]:
    """Return each peer whose frames an honest peer refused, together with the reason."""
    return {(event.peer, event.reason) for n in HONEST for event in sim.peers[n].events_of(events.FrameRefused)}


async def open_lane(reduction: Reduction, owner: int) -> AuditedStream:
    opening = wire.OpenReduce(reduction.roster.round, reduction.roster.ballot)
    return await reduction._caller.open_bulk(reduction.roster.peers[owner], opening, 5.0)


async def one_chunk_over_two_lanes(reduction: Reduction) -> None:
    owner = reduction.plan.upstream(reduction.index, 0, set())
    contribution = reduction.delivery.contribution
    if owner is not None and contribution is not None:
        for _ in range(2):
            lane = await open_lane(reduction, owner)
            await lane.send(wire.Part(0, memoryview(reduction.delivery.encode_part(0))), contribution.permit)
    await asyncio.sleep(1000)


async def a_part_with_a_weight(reduction: Reduction) -> None:
    owner = next(
        participant for participant in range(len(reduction.roster.participants)) if participant != reduction.index
    )
    lane = await open_lane(reduction, owner)
    part = msgspec.msgpack.decode(wire.encode(wire.Part(0, memoryview(reduction.delivery.encode_part(0)))))
    await lane._stream.send(msgspec.msgpack.encode(part | {"weight": 10**9}))
    await asyncio.sleep(1000)


@pytest.mark.parametrize(
    ("misdeed", "reason"), [(one_chunk_over_two_lanes, "was sent before"), (a_part_with_a_weight, "unknown field")]
)
def test_misuse_of_a_lane_is_refused_and_reported(
    misdeed: Callable[[Reduction], Awaitable[None]], reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    honest = Reduction.run
    rogue = peer_identity(ROGUE).peer_id

    async def run(self: Reduction) -> None:
        await (misdeed(self) if self.roster.peers[self.index] == rogue else honest(self))

    monkeypatch.setattr(Reduction, "run", run)

    async def main() -> None:
        sim = await four()
        await sim.until_round(3, *HONEST, within_s=120)
        refused = refused_by(sim)
        assert refused, refused
        assert all(peer == rogue and reason in why for peer, why in refused), refused
        await sim.finish()
        sim.check()

    with memoised():
        run_virtual(main())


def test_an_owner_that_gives_a_bad_result_is_refused_and_its_chunks_are_taken_over(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    honest = Reduction.send_result
    rogue = peer_identity(ROGUE).peer_id

    async def send_result(self: Reduction, stream: AuditedStream, result: wire.ChunkResult) -> None:
        if self.roster.peers[self.index] == rogue:
            data = first_scale(NAN_BF16)(bytearray(result.data))
            result = msgspec.structs.replace(result, data=memoryview(data))
        await honest(self, stream, result)

    monkeypatch.setattr(Reduction, "send_result", send_result)

    async def main() -> None:
        sim = await four()
        await sim.until_round(4, *HONEST, within_s=120)
        refused = refused_by(sim)
        assert refused, refused
        assert all(peer == rogue and "its owner has signed" in why for peer, why in refused), refused
        lost = [event for n in HONEST for event in sim.peers[n].events_of(events.PeerLost)]
        assert any(event.peer == rogue and event.role == "owner" for event in lost)
        await sim.finish()
        sim.check()

    with memoised():
        run_virtual(main())


def test_lane_for_a_past_round_is_tolerated_only_from_its_participants() -> None:
    async def main() -> None:
        sim = Simulation(make_charter(3), seed=1)
        for number in HONEST:
            await sim.start(number)
        await sim.until_round(3)
        ballot = sim.decided(0, 1).roster.ballot
        reduction = wire.OpenReduce(1, ballot)
        await ctx_of(sim, 1).peer.caller.open_bulk(sim.peers[0].id, reduction, 5.0)
        await sim.until_round(max(map(sim.committed, HONEST)) + 1)
        assert not refused_by(sim)
        await Rogue(sim).send(0, reduction)
        await until(lambda: bool(refused_by(sim)))
        ((peer, reason),) = refused_by(sim)
        assert peer == peer_identity(5).peer_id
        assert "took no part" in reason
        await sim.finish()
        sim.check()

    with memoised():
        run_virtual(main())
