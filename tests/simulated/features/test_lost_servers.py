"""Tests what a peer learns when its server has moved, or when the run has finished without it, in virtual time.

`tests/processes/test_moved_server.py` has the same with real servers.
"""

import asyncio
from collections.abc import Collection
from pathlib import Path

import pytest

from swarm import events
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.invite import decode
from swarm.node.discovery.server_book import ServerBook
from swarm.node.discovery.server_watch import ADVISE_AFTER_S, ServerWatch
from swarm.node.finish_notices import FinishNotices
from swarm.node.finish_watch import FinishWatch
from swarm.round.polling import receive_documents
from swarm.versioning.serialization import CURRENT_RELEASE
from tests.simulated.features.commands import run_finish
from tests.simulated.features.helpers import has_finished
from tests.simulated.swarm_helpers import in_virtual_time, round_context, start_timed_run, wait_until
from tests.simulation import Simulation, peer_identity

pytestmark = pytest.mark.usefixtures("simulated_date", "in_temporary_folder")

SERVER = peer_identity(77)
OLD_ADDRESS = f"/dns/old.example/tcp/1/p2p/{SERVER.peer_id}"
NEW_ADDRESS = f"/dns/new.example/tcp/1/p2p/{SERVER.peer_id}"


def watch_without_connection(sim: Simulation, number: int, seen: list[object]) -> asyncio.Task[None]:
    """Start a peer's watch for a server that it cannot reach. `seen` receives its events and its new addresses."""

    async def nobody() -> Collection[PeerId]:
        return ()

    engine = sim.peers[number].engine
    assert engine is not None
    watch = ServerWatch(
        engine=engine,
        book=ServerBook(Path()),
        typed=[OLD_ADDRESS],
        answered_at_start=[SERVER.peer_id],
        connected=nobody,
        on_addresses=lambda addresses: seen.append(list(map(str, addresses))),
        sink=seen.append,
    )
    return asyncio.create_task(watch.run())


@in_virtual_time
async def test_peer_behind_nat_learns_the_new_invite_from_a_dialable_peer() -> None:
    sim = await start_timed_run(trainers=1, behind_nat=[1], rounds=1)
    sim.network.releases.update({peer.id: CURRENT_RELEASE for peer in sim.peers.values()})
    seen: list[object] = []
    watching = watch_without_connection(sim, 1, seen)

    signed = wire.seal(SERVER, wire.ServerAddresses(sim.run_info.id, (NEW_ADDRESS,), 1.0))
    sim.peers[0].engine.server_statement = {SERVER.peer_id: signed}.get
    await asyncio.sleep(30.0)

    dialled, moved = seen
    assert dialled == [NEW_ADDRESS, OLD_ADDRESS]
    assert isinstance(moved, events.ServerMoved)
    assert decode(moved.invite).addresses == (NEW_ADDRESS,)
    watching.cancel()
    await sim.finish()


@in_virtual_time
async def test_peer_that_nobody_can_tell_says_once_what_to_type() -> None:
    sim = await start_timed_run(trainers=1, behind_nat=[1], rounds=1)
    seen: list[object] = []
    watching = watch_without_connection(sim, 1, seen)

    sim.kill(0)
    await asyncio.sleep(3 * ADVISE_AFTER_S)

    (advice,) = seen
    assert isinstance(advice, events.Note)
    assert "the same command with the new invite" in advice.text
    watching.cancel()
    await sim.finish()


def notices_of_first_peer(sim: Simulation, last_round: int, terms_ahead: int = 0) -> FinishNotices:
    ctx = round_context(sim, 0)
    notices = FinishNotices()
    notice = wire.FinishNotice(ctx.run.id, last_round, ctx.voter_set.term + terms_ahead, ctx.peer.passport.encoded())
    notices.add([ctx.peer.seal(notice)], ctx.run.rules)
    return notices


@in_virtual_time
async def test_peer_that_was_cut_off_at_the_finish_ends() -> None:
    sim = await start_timed_run(trainers=2, behind_nat=[2], rounds=1)
    sim.network.partition([sim.peers[2].id])
    last_round = (await run_finish(sim, rounds=2)).fields["last_round"]
    await wait_until(lambda: has_finished(sim, 0) and has_finished(sim, 1))
    notices = notices_of_first_peer(sim, last_round)
    documents = round_context(sim, 0).replica.rulebook.document_store.held
    sim.kill(0)
    sim.kill(1)
    late = round_context(sim, 2)
    watch = FinishWatch(late, [], notices)

    assert await watch.check_at_start() is None, "it has not seen the members' amendment yet"
    receive_documents(late, documents)
    ended = await asyncio.wait_for(watch.wait_until_missed(), 300.0)

    assert (ended.missed_round, ended.is_final) == (last_round, False)
    assert ended.round < last_round
    await sim.finish()


@in_virtual_time
async def test_false_notice_does_not_end_a_peer_whose_voters_are_there() -> None:
    sim = await start_timed_run(trainers=2, rounds=1)
    last_round = (await run_finish(sim, rounds=50)).fields["last_round"]
    notices = notices_of_first_peer(sim, last_round)
    of_made_up_term = notices_of_first_peer(sim, last_round, terms_ahead=5)
    ctx = round_context(sim, 1)
    await wait_until(lambda: ctx.head.rules.last_round)

    assert notices.finish(ctx.run.rules) is not None
    assert await FinishWatch(ctx, [], notices).check_at_start() is None
    assert await FinishWatch(ctx, [], of_made_up_term).check_at_start() is None
    await sim.finish()
