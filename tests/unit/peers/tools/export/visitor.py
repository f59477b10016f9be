"""Simulates a run, and a *visitor*: a machine that takes no part in it, and only downloads its model."""

import asyncio

from swarm.charter import passport as passports
from swarm.charter.manifest import Charter
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.node.discovery.network import request_only_transport
from swarm.observer.model_download import ModelDownload
from swarm.sovereignty.ledger import Ledger
from tests.simulation import CREATED_S, MEMBER_KEYS, Simulation, peer_identity

VISITOR_ID = peer_identity(50).peer_id


async def simulate_rounds(charter: Charter, rounds: int, until: int | None = None) -> Simulation:
    """Start three peers that train for `rounds`, and wait until they have all of them, or only round `until`."""
    sim = Simulation(charter, rounds=rounds)
    await asyncio.gather(*(sim.start(number) for number in range(3)))
    await sim.until_round(until or rounds)
    return sim


def make_visitor_download(sim: Simulation) -> ModelDownload:
    """Return a download by a visitor in Germany, who has a passport of the first member."""
    expires_s = CREATED_S + 10**7
    passport = passports.issue(MEMBER_KEYS[0], sim.charter, VISITOR_ID, "DE", expires_s, now_s=CREATED_S)
    transport = request_only_transport(sim.network.transport(VISITOR_ID), Ledger(None, lambda: 0.0))
    caller = Caller(transport, wire.Hello(sim.run_info.id, passports.encode(passport)))
    return ModelDownload(sim.run_info, caller, report=lambda text: None)
