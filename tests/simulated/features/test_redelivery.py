"""Tests a command that at first reaches only a plain bootstrap node, as it does just after that node has restarted.

Such a node stores an amendment but passes it on to nobody, so the command has to deliver it again to the peers.
"""

import asyncio
from dataclasses import replace

from swarm.chain.position import ChainPosition
from swarm.charter.passport import Passport
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.server import Server
from swarm.node.discovery.network import request_only_transport
from swarm.observer.steering import Steering
from swarm.observer.visitor_chain import BOOTSTRAP
from swarm.sovereignty.ledger import Ledger
from swarm.storage.documents import DocumentStore
from tests.governing import make_amendment
from tests.simulated.features.helpers import start_small_run
from tests.simulated.steering import FOUNDER, make_caller, make_entrance
from tests.simulated.swarm_helpers import (
    finish_and_check,
    id_of,
    in_virtual_time,
    partition,
    round_context,
    run_more_rounds,
)
from tests.simulation import MEMBER_KEYS, Simulation

BOOTSTRAP_NODE = 50
NEW_RATE = 0.001


async def start_plain_bootstrap_node(sim: Simulation) -> DocumentStore:
    """Start a bootstrap node that has no records and knows no peers, and return its documents."""
    documents = DocumentStore(sim.run_info.rules)

    async def dispatch(stream: AuditedStream, request: wire.Request, passport: Passport) -> None:
        match request:
            case wire.GetStatus():
                await stream.send(wire.Status(0, ChainPosition.genesis(sim.run_info).digest, 0, BOOTSTRAP))
            case wire.PushDocuments(pushed, heads):
                documents.take(pushed, heads)
            case _:
                await stream.send(wire.Missing())

    transport = request_only_transport(sim.network.transport(id_of(BOOTSTRAP_NODE)), Ledger(None, lambda: 0.0))
    server = Server(
        transport=transport,
        charter=sim.charter,
        run_id=sim.run_info.id,
        charter_bytes=b"",
        dispatch=dispatch,
        sink=lambda event: None,
        wall_clock=round_context(sim, 0).peer.wall_clock,
        documents=documents,
    )
    await transport.serve(server.handle)
    return documents


@in_virtual_time
async def test_an_amendment_that_only_a_bootstrap_node_has_taken_reaches_the_peers_once_they_answer() -> None:
    sim = await start_small_run(trainers=1, rounds=1)
    at_bootstrap_node = await start_plain_bootstrap_node(sim)
    partition(sim, [FOUNDER, BOOTSTRAP_NODE], sim.peers)
    entrance = await make_entrance(sim, make_caller(sim, FOUNDER))
    steering = Steering(replace(entrance, seeds=[id_of(BOOTSTRAP_NODE)], announcements={}), lambda text: None)
    await steering.refresh()
    amendment = make_amendment(steering.rules, [MEMBER_KEYS[0]], training={"inner_lr": NEW_RATE})

    await steering.deliver([amendment])
    waiting = asyncio.create_task(steering.wait_until_committed())
    await run_more_rounds(sim, 1)
    assert amendment in at_bootstrap_node.held
    assert round_context(sim, 0).run.rules.epoch == 0

    sim.network.heal()
    position = await waiting

    assert isinstance(position, ChainPosition)
    assert position.rules.charter.training.inner_lr == NEW_RATE
    await finish_and_check(sim)
