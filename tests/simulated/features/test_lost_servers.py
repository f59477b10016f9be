"""Tests what a peer learns when its server has moved, or when the run has finished without it, in virtual time.

`tests/processes/test_moved_server.py` has the same with real servers.
"""

import asyncio
from collections.abc import Collection, Sequence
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
from swarm.round.monitoring.polling import receive_documents
from swarm.round.timing import handover
from swarm.versioning.serialization import CURRENT_RELEASE
from tests.simulated.features.commands import run_finish
from tests.simulated.features.helpers import (
    has_finished,
    small_public_charter,
    start_small_run,
)
from tests.simulated.swarm_helpers import in_virtual_time, round_context, start_timed_run, wait_until
from tests.simulation import Simulation, peer_identity

pytestmark = pytest.mark.usefixtures("simulated_date", "in_temporary_folder")

SERVER = peer_identity(2)
OLD_ADDRESS = f"/dns/old.example/tcp/1/p2p/{SERVER.peer_id}"
NEW_ADDRESS = f"/dns/new.example/tcp/1/p2p/{SERVER.peer_id}"


async def start_slow_run(trainers: int) -> Simulation:
    """Start a run with peer 1 behind NAT. Its rounds are long, so that little happens while a test waits."""
    return await start_timed_run(trainers, behind_nat=[1], rounds=1, charter=small_public_charter(round_s=20.0))


def start_watch(
    sim: Simulation, typed: str, seen: list[object], *, server_at: str | None, dial_lists: list[list[str]] | None = None
) -> asyncio.Task[None]:
    """Start peer 1's watch with an empty book, for a server that is connected once `server_at` is dialled.

    `seen` receives the watch's events, and `dial_lists` each list of the addresses to dial.
    """
    dialled = [] if dial_lists is None else dial_lists

    async def connected() -> Collection[PeerId]:
        return [SERVER.peer_id] if dialled and server_at in dialled[-1] else []

    sim.network.releases.update({peer.id: CURRENT_RELEASE for peer in sim.peers.values()})
    engine = sim.peers[1].engine
    assert engine is not None
    watch = ServerWatch(
        engine=engine,
        book=ServerBook(Path()),
        typed=[typed],
        answered_at_start=[],
        connected=connected,
        on_addresses=lambda addresses: dialled.append(list(map(str, addresses))),
        sink=seen.append,
    )
    return asyncio.create_task(watch.run())


def statement(sim: Simulation, address: str) -> wire.Sealed:
    return wire.seal(SERVER, wire.ServerAddresses(sim.run_info.id, (address,)))


@in_virtual_time
async def test_peer_behind_nat_learns_the_new_invite_from_a_dialable_peer() -> None:
    sim = await start_slow_run(trainers=2)
    seen: list[object] = []
    dial_lists: list[list[str]] = []
    watching = start_watch(sim, OLD_ADDRESS, seen, server_at=NEW_ADDRESS, dial_lists=dial_lists)

    sim.peers[0].engine.server_statement = {SERVER.peer_id: statement(sim, NEW_ADDRESS)}.get
    sim.peers[2].engine.own_statement = statement(sim, NEW_ADDRESS)
    await asyncio.sleep(30.0)

    assert dial_lists[-1] == [NEW_ADDRESS, OLD_ADDRESS]
    (moved,) = seen
    assert isinstance(moved, events.ServerMoved)
    assert decode(moved.invite).addresses == (NEW_ADDRESS,)
    watching.cancel()
    await sim.finish()


@in_virtual_time
async def test_outdated_address_from_another_peer_is_not_shown_as_the_new_invite() -> None:
    sim = await start_slow_run(trainers=1)
    seen: list[object] = []
    watching = start_watch(sim, NEW_ADDRESS, seen, server_at=None)

    sim.peers[0].engine.server_statement = {SERVER.peer_id: statement(sim, OLD_ADDRESS)}.get
    await asyncio.sleep(30.0)

    assert not watching.done()
    assert seen == []
    assert ServerBook(Path()).current([NEW_ADDRESS]) == (NEW_ADDRESS,)
    watching.cancel()
    await sim.finish()


@in_virtual_time
async def test_peer_that_nobody_can_tell_says_once_what_to_type() -> None:
    sim = await start_slow_run(trainers=1)
    seen: list[object] = []
    watching = start_watch(sim, OLD_ADDRESS, seen, server_at=None)

    sim.kill(0)
    await asyncio.sleep(3 * ADVISE_AFTER_S)

    (advice,) = seen
    assert isinstance(advice, events.Note)
    assert "the same command with the new invite" in advice.text
    watching.cancel()
    await sim.finish()


def notices_of(sim: Simulation, authors: Sequence[int], last_round: int, terms_ahead: int = 0) -> FinishNotices:
    notices = FinishNotices()
    for author in authors:
        ctx = round_context(sim, author)
        term = ctx.voter_set.term + terms_ahead
        notice = wire.FinishNotice(ctx.run.id, last_round, term, ctx.peer.passport.encoded())
        notices.add([ctx.peer.seal(notice)], ctx.run.rules)
    return notices


async def finish_without_peer_2(authors: Sequence[int]) -> tuple[Simulation, int, FinishNotices, tuple[bytes, ...]]:
    """Return a run whose other peers have finished and gone, its last round, their notices, and the amendment."""
    sim = await start_small_run(trainers=2, behind_nat=[2], rounds=3)
    sim.network.partition([sim.peers[2].id])
    last_round = (await run_finish(sim, rounds=2)).fields["last_round"]
    await wait_until(lambda: has_finished(sim, 0) and has_finished(sim, 1))
    notices = notices_of(sim, authors, last_round)
    documents = round_context(sim, 0).replica.rulebook.document_store.held
    sim.kill(0)
    sim.kill(1)
    return sim, last_round, notices, documents


@in_virtual_time
async def test_peer_that_was_cut_off_at_the_finish_ends() -> None:
    sim, last_round, notices, documents = await finish_without_peer_2(authors=[0, 1])
    late = round_context(sim, 2)
    watch = FinishWatch(late, [], notices)

    assert await watch.check_at_start() is None, "it has not seen the members' amendment yet"
    receive_documents(late, documents)
    ended = await asyncio.wait_for(watch.wait_until_missed(), 300.0)

    assert (ended.missed_round, ended.is_final) == (last_round, False)
    assert ended.round < last_round
    await sim.finish()


@in_virtual_time
async def test_single_volunteers_notice_only_warns_a_peer_without_a_quorum(monkeypatch: pytest.MonkeyPatch) -> None:
    sim, last_round, notices, documents = await finish_without_peer_2(authors=[1])
    late = round_context(sim, 2)
    receive_documents(late, documents)

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(FinishWatch(late, [], notices).wait_until_missed(), 300.0)

    warning = f"according to a volunteer, the run has finished with round {last_round}"
    assert sum(warning in note.text for note in sim.peers[2].events_of(events.Note)) == 1
    assert not has_finished(sim, 2)

    # It does not train for ever, because the members have signed an end, and it is alone.
    monkeypatch.setattr(handover, "ALONE_S", 60.0)
    await wait_until(lambda: has_finished(sim, 2))
    await sim.finish()


@in_virtual_time
async def test_false_notice_does_not_end_a_peer_whose_voters_are_there() -> None:
    sim = await start_small_run(trainers=2, rounds=1)
    last_round = (await run_finish(sim, rounds=50)).fields["last_round"]
    ctx = round_context(sim, 1)
    await wait_until(lambda: all(round_context(sim, number).head.rules.last_round for number in range(3)))
    notices = notices_of(sim, [0, 2], last_round)
    of_made_up_term = notices_of(sim, [0, 2], last_round, terms_ahead=5)

    assert notices.finish(ctx.run.rules) is not None
    assert await FinishWatch(ctx, [], notices).check_at_start() is None
    assert await FinishWatch(ctx, [], of_made_up_term).check_at_start() is None
    await sim.finish()
