"""Tests who provides the state of a rollback, and who votes on the round after it.

Peer 0 is behind NAT, and is the *holder*: only it still has the checkpoint of `OLD_ROUND`.
"""

import asyncio

import pytest

from swarm import events
from swarm.chain.records import Record
from swarm.chain.restarts import ballot_term
from swarm.charter.manifest import Charter
from swarm.charter.restart import Restart
from swarm.errors import NetworkError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.nat.relay import MAX_JOINED_PER_PEER
from swarm.node import rollbacks
from swarm.observer.entrance import Entrance
from swarm.observer.rollback import GoneError, Rollback
from swarm.storage.kept_bases import FOR_WITHDRAWAL
from tests.charters import consortium_charter, open_charter
from tests.legacy_charters import charter_of_0_10
from tests.simulated.chaos import invariants
from tests.simulated.chaos.interrupt import say_goodbye
from tests.simulated.relayed import RelayedSimulation
from tests.simulated.steering import (
    FOUNDER,
    OTHER_FOUNDER,
    begin_rollback,
    make_caller,
    make_entrance,
    roll_back,
    sign_as_founder,
)
from tests.simulated.swarm_helpers import (
    counted_peers,
    frame_kind,
    has_noted,
    id_of,
    ids_of,
    in_virtual_time,
    round_context,
    start_peers,
    wait_until,
)
from tests.simulation import Simulation

HOLDER = 0
OLD_ROUND = 6
_LAST_ROUND = 19
"""By then, the other peers keep only the checkpoints of rounds 12 and 18."""
THREE_MEMBERS = consortium_charter(3, members=3, elements=600)
FOUR_MEMBERS = consortium_charter(4, members=4, elements=600)
"""They tolerate a fault."""


async def start_run(charter: Charter, *, rounds: int = _LAST_ROUND) -> Simulation:
    sim = RelayedSimulation(charter)
    await sim.start(HOLDER, dialable=False)
    await start_peers(sim, range(1, len(charter.genesis.peers)))
    sim.peers[HOLDER].store.pinned[FOR_WITHDRAWAL] = (range(OLD_ROUND, OLD_ROUND + 1),)
    sim.peers[1].store.keeps_initial_state = True
    await sim.until_round(rounds)
    return sim


async def assert_run_continues(sim: Simulation, restart: Restart) -> None:
    """Wait until a round after the restart counts all live peers, and check that it builds on the named record."""
    live = {number for number in sim.peers if sim.is_alive(number)}
    term = ballot_term(sim.run_info, restart)
    await wait_until(lambda: round_context(sim, 1).voter_set.term == term and sim.committed(1) > restart.round)
    await wait_until(lambda: counted_peers(sim, 1) == live)

    assert sim.decided(1, restart.round + 1).value.previous.hex() == restart.record
    await sim.finish()
    invariants.check_bugs(sim)


def kill_holder_at_its_first_piece(sim: Simulation) -> None:
    def on_frame(source: PeerId, target: PeerId, frame: bytes) -> None:
        if source == id_of(HOLDER) and frame_kind(frame) == "StateChunk":
            sim.network.on_frame = None
            asyncio.get_running_loop().call_soon(sim.kill, HOLDER)

    sim.network.on_frame = on_frame
    for number in sim.peers.keys() - {HOLDER}:
        sim.network.slow(id_of(number), 50)  # so that the holder answers the command first


@in_virtual_time
async def test_stopped_holder_changes_nothing_and_serves_the_second_attempt() -> None:
    sim = await start_run(THREE_MEMBERS)
    restart = await (await begin_rollback(sim, through=1)).plan(OLD_ROUND)
    document = sign_as_founder(sim, restart)

    sim.kill(HOLDER)
    with pytest.raises(GoneError, match="Nothing was changed: if the peer that had it is stopped, start it"):
        await (await begin_rollback(sim, through=1)).deliver(document)
    await sim.until_round(sim.committed(1) + 1)
    assert round_context(sim, 1).voter_set.term == 0

    await sim.start(HOLDER, dialable=False)
    await sim.until_round(sim.committed(1) + 1)
    await (await begin_rollback(sim, OTHER_FOUNDER, through=1)).deliver(document)

    assert id_of(HOLDER) not in restart.peers
    await assert_run_continues(sim, restart)


@in_virtual_time
async def test_plan_waits_for_a_preferred_holder_that_is_being_restarted() -> None:
    sim = await start_run(THREE_MEMBERS)
    await say_goodbye(sim, HOLDER)
    entrance = await make_entrance(sim, make_caller(sim, FOUNDER), through=1)
    client = Rollback(entrance, lambda text: None, first_holders=[id_of(HOLDER)])

    refreshing = asyncio.create_task(client.refresh())
    await asyncio.sleep(5)
    await sim.start(HOLDER, dialable=False)
    await refreshing

    assert (await client.plan(OLD_ROUND, or_earlier=True)).round == OLD_ROUND
    await sim.finish()


@pytest.mark.parametrize("returns", [True, False], ids=["returns", "lost for good"])
@in_virtual_time
async def test_run_waits_for_a_holder_that_dies_half_way_or_goes_further_back(returns: bool) -> None:
    sim = await start_run(THREE_MEMBERS)
    client = await begin_rollback(sim, through=1)
    restart = await client.plan(OLD_ROUND)
    kill_holder_at_its_first_piece(sim)

    with pytest.raises(NetworkError, match=f"need the state from {id_of(HOLDER)}.*--before {OLD_ROUND}"):
        await client.deliver(sign_as_founder(sim, restart))
    assert has_noted(sim, 1, "no peer gives that state yet")

    if returns:
        await sim.start(HOLDER, dialable=False)
    else:
        restart = await roll_back(sim, OLD_ROUND - 1, or_earlier=True, through=1)
        assert restart.round == 0
    await assert_run_continues(sim, restart)


@in_virtual_time
async def test_peer_behind_nat_is_a_holder_in_a_run_that_release_0_10_has_founded() -> None:
    sim = await start_run(charter_of_0_10(3, elements=512))
    rollback = await begin_rollback(sim, through=1)
    restart = await rollback.plan(OLD_ROUND)

    await rollback.deliver(sign_as_founder(sim, restart))

    assert restart.round == OLD_ROUND
    await assert_run_continues(sim, restart)


@pytest.mark.parametrize("is_admitted", [True, False], ids=["admitted", "volunteer"])
@in_virtual_time
async def test_only_admitted_peers_behind_nat_are_asked_and_only_a_few_at_once(
    is_admitted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    sim = RelayedSimulation(open_charter(elements=600))
    behind_nat = range(1, MAX_JOINED_PER_PEER + 2)
    await sim.start(0, trains=False)
    for number in behind_nat:
        await sim.start(number, dialable=False, is_admitted=is_admitted)
    await wait_until(lambda: sim.committed(0) and round_context(sim, 0).peer.announced().keys() >= ids_of(behind_nat))
    open_requests: set[PeerId] = set()
    peak_requests = 0
    asked: set[PeerId] = set()
    real_ask = Entrance.ask

    async def ask(entrance: Entrance, peer: PeerId, request: wire.Frame, expected: type) -> object:
        nonlocal peak_requests
        if peer == id_of(0) or not isinstance(request, wire.GetStatus):
            return await real_ask(entrance, peer, request, expected)
        asked.add(peer)
        open_requests.add(peer)
        peak_requests = max(peak_requests, len(open_requests))
        answer = await real_ask(entrance, peer, request, expected)
        open_requests.remove(peer)
        return answer

    monkeypatch.setattr(Entrance, "ask", ask)

    client = await begin_rollback(sim)

    assert asked == (ids_of(behind_nat) if is_admitted else set())
    assert set(client._possible_holders()) == asked | {id_of(0)}
    assert peak_requests <= MAX_JOINED_PER_PEER
    await sim.finish()


@in_virtual_time
async def test_round_after_a_rollback_tolerates_a_fault_and_an_offline_member_keeps_its_vote() -> None:
    sim = await start_run(FOUR_MEMBERS)
    sim.kill(3)

    restart = await roll_back(sim, OLD_ROUND, through=1)

    first_record = wire.decode(sim.decided(1, OLD_ROUND + 1).record, Record)
    signers = {vote.author for vote in first_record.votes}
    assert set(restart.peers) == ids_of(range(4))
    assert signers == ids_of(range(3))
    assert round_context(sim, 1).voter_set.faults == 1
    await assert_run_continues(sim, restart)


@in_virtual_time
async def test_holder_cannot_commit_the_round_after_a_rollback_alone() -> None:
    sim = await start_run(FOUR_MEMBERS, rounds=4)
    client = await begin_rollback(sim, through=1)
    restart = await client.plan(2)
    holder = next(number for number in sim.peers if id_of(number) == restart.peers[0])
    document = sign_as_founder(sim, restart)
    sim.network.partition([id_of(holder)])

    round_context(sim, holder).replica.receive_restarts((document,))
    await asyncio.sleep(60)

    assert sim.peers[holder].events_of(events.Restarted)
    assert sim.committed(holder) == restart.round
    sim.network.heal()
    await assert_run_continues(sim, restart)


@in_virtual_time
async def test_rollback_is_refused_while_its_voters_lack_a_quorum() -> None:
    sim = await start_run(FOUR_MEMBERS, rounds=4)
    sim.kill(2)
    sim.kill(3)

    with pytest.raises(NetworkError, match=r"away or banned.*Nothing was changed.*tapestry run recover"):
        await roll_back(sim, 2, through=1)

    assert not round_context(sim, 1).replica.is_restart_due
    await sim.finish()


@in_virtual_time
async def test_one_voter_cannot_hold_up_a_rollback_with_a_false_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    sim = await start_run(FOUR_MEMBERS, rounds=4)
    client = await begin_rollback(sim, through=1)
    restart = await client.plan(2)
    real_consider = rollbacks._consider_restart

    async def consider(local, *arguments) -> wire.RestartsAre | wire.Missing:
        if local.me == restart.peers[0]:
            return wire.RestartsAre((b"another restart",))
        return await real_consider(local, *arguments)

    monkeypatch.setattr(rollbacks, "_consider_restart", consider)

    await client.deliver(sign_as_founder(sim, restart))

    await assert_run_continues(sim, restart)
