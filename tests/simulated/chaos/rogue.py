"""An admitted peer that a test controls by hand."""

import asyncio
from collections.abc import Callable

import msgspec

from benchmarks.memory_network import Link, MemoryTransport
from swarm.charter import passport as passports
from swarm.charter.passport import issue
from swarm.compat.charters import stated_release
from swarm.net import wire
from swarm.net.transport import Stream
from swarm.round.context import Context
from tests.simulation import CREATED_S, MEMBER_KEYS, Simulation, make_charter, peer_identity

ROGUE = peer_identity(5)


class Rogue:
    """An admitted newcomer that sends any request it likes."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self._transport: MemoryTransport = sim.network.transport(ROGUE.peer_id)
        passport = issue(MEMBER_KEYS[5], sim.charter, ROGUE.peer_id, "DE", CREATED_S + 10**7, float(CREATED_S))
        self.passport = passports.encode(passport)

    async def send(self, number: int, frame: wire.Frame) -> Stream:
        stream = await self._transport.open(self._sim.peers[number].id)
        await stream.send(wire.encode(wire.Hello(self._sim.run_info.id, self.passport)))
        await stream.send(wire.encode(frame))
        return stream

    def join(self, ctx: Context, ballot: wire.Ballot, **changes: object) -> wire.JoinRound:
        """A newcomer's join that gives nothing, with something changed."""
        run_id = self._sim.run_info.id
        digest = ctx.head.state_digest
        made = wire.Join(
            run_id,
            ctx.round,
            ballot,
            digest,
            self.passport,
            False,
            False,
            0,
            0,
            0,
            None,
            release=stated_release(ctx.run.charter),
        )
        return wire.JoinRound(wire.seal(ROGUE, msgspec.structs.replace(made, **changes)))


def ctx_of(sim: Simulation, number: int) -> Context:
    engine = sim.peers[number].engine
    assert engine is not None
    assert engine.ctx is not None
    return engine.ctx


async def three_peers(link: Link | None = None) -> Simulation:
    sim = Simulation(make_charter(3), seed=1, link=link)
    for number in range(3):
        await sim.start(number)
    await sim.until_round(2)
    return sim


async def until(happened: Callable[[], bool]) -> None:
    async with asyncio.timeout(100):
        while not happened():  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.01)
