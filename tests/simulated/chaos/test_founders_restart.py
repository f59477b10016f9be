"""Tests of the founders' restart, with which a run continues after it has lost the majority of its voters.

A *restart* is a document, signed by enough founders, that names a committed round and a new voter set. It begins a new
*term*, and peers prefer a higher term to any lower one. Naming an earlier round than the last rolls the run back.
"""

import asyncio
from collections.abc import Sequence

import msgspec
import pytest

from swarm import events
from swarm.chain.position import last_position
from swarm.chain.records import Record
from swarm.chain.restarts import next_term
from swarm.charter import restart as restarts
from swarm.charter.manifest import Charter, Founders
from swarm.charter.restart import Restart, SignedRestart
from swarm.charter.signing import run_id
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.legacy_charters import legacy_charter
from tests.long import LONG
from tests.simulated.chaos.invariants import check_records
from tests.simulated.chaos.slow_trainers import sleep_with_slow_trainers
from tests.simulated.swarm_helpers import (
    finish_and_check,
    has_noted,
    id_of,
    in_virtual_time,
    latest_round,
    number_of,
    partition,
    round_context,
    start_peers,
    start_swarm,
    wait_until,
)
from tests.simulation import MEMBER_KEYS, Simulation

FOUNDERS = MEMBER_KEYS[:3]
PEERS = (0, 1, 2, 3, 4)
SURVIVORS = (0, 1)
WITNESS = 7
"""The number of a voter without a model."""


def founders_charter(genesis_peers: int = len(PEERS), *, witnesses: tuple[PeerId, ...] = ()) -> Charter:
    """Return a charter under which two of three founders can sign a restart, and three of five members commit."""
    charter = consortium_charter(genesis_peers, witnesses=witnesses, faults=0, ceiling_s=6.0)
    founders = Founders(keys=tuple(key.peer_id for key in FOUNDERS), threshold=2)
    return msgspec.structs.replace(charter, founders=founders)


def make_restart(
    sim: Simulation,
    round_number: int,
    *,
    voters: Sequence[int],
    term: int = 1,
    signers: int = 2,
    witnesses: tuple[PeerId, ...] = (),
    record_digest: bytes | None = None,
) -> bytes:
    """Return the file of a restart from a round, by default from the first voter's record of it."""
    if record_digest is None:
        record_digest = sim.decided(voters[0], round_number).digest
    restart = Restart(
        run_id=run_id(sim.charter),
        term=term,
        round=round_number,
        record=record_digest.hex(),
        peers=tuple(id_of(number) for number in voters),
        witnesses=witnesses,
    )
    signed = SignedRestart(restart=restart)
    for key in FOUNDERS[:signers]:
        signed = restarts.sign_restart(signed, sim.charter, key)
    return restarts.encode(signed)


def deliver(sim: Simulation, restart: bytes, *, to: int = 0) -> None:
    engine = sim.peers[to].engine
    assert engine is not None
    engine.restart((restart,))


async def start_and_lose_majority(charter: Charter | None = None) -> Simulation:
    """Commit two rounds, kill all but the `SURVIVORS`, and let those wait for a while."""
    sim = await start_swarm(charter or founders_charter(), until_round=2)
    for number in (2, 3, 4):
        sim.kill(number)
    await asyncio.sleep(30)
    return sim


async def until_in_new_term(sim: Simulation, numbers: Sequence[int]) -> None:
    await wait_until(lambda: all(round_context(sim, number).voter_set.term > 0 for number in numbers), within_s=20)


def stored_value(sim: Simulation, number: int, round_number: int) -> bytes:
    """Return the encoded outcome of a round, from a peer's disk."""
    return wire.decode(sim.decided(number, round_number).record, Record).value


@in_virtual_time
async def test_run_that_lost_its_majority_resumes_only_after_a_founders_restart() -> None:
    sim = await start_and_lose_majority()
    stalled_at = sim.committed(0)
    last_record = round_context(sim, 0).head.record_digest
    await asyncio.sleep(60)
    assert sim.committed(0) == stalled_at, "a minority has committed"
    assert round_context(sim, 0).head.record_digest == last_record

    # Peer 0 gets the restart, and passes it on.
    deliver(sim, make_restart(sim, stalled_at, voters=SURVIVORS))
    await sim.until_round(stalled_at + 1, *SURVIVORS)
    assert [event.term for event in sim.peers[1].events_of(events.Restarted)] == [1]

    # A newcomer joins the new term, and so does a returning voter of the old one.
    newcomer = await sim.start(5)
    await sim.until_round(stalled_at + 3)
    returned = await sim.start(2)
    await sim.until_round(stalled_at + 5)
    assert returned.engine is not None
    await finish_and_check(sim)

    # The newcomer's chain verifies from the charter, across the restart.
    position = last_position(sim.run_info, newcomer.store.load_record)
    assert position.round == sim.committed(newcomer.number)
    assert next_term(sim.run_info, position.voter_set.term) == 2


@in_virtual_time
async def test_restart_abandons_a_value_that_dead_voters_may_have_decided() -> None:
    """Three of five voters have voted for round 4, but the leader and one other die before there is a record."""
    sim = await start_swarm(founders_charter())
    voted_values: dict[int, bytes] = {}
    survivors: list[int] = []

    def kill_most_peers_at_the_third_vote(number: int) -> None:
        states = sim.peers[number].disk.promises
        if survivors or number in voted_values or not states:
            return
        vote = states[-1].accepted
        if states[-1].round != 4 or vote is None:
            return
        voted_values[number] = vote.value
        leader = number_of(sim, vote.ballot.leader)
        if len(voted_values) == 3 and number != leader:
            survivors.append(number)
            survivors.append(min(set(PEERS) - voted_values.keys() - {leader}))
            for dead in set(PEERS) - set(survivors):
                sim.kill(dead)

    sim.on_write = kill_most_peers_at_the_third_vote
    await wait_until(lambda: survivors, every_s=0.01)
    has_voted, has_not_voted = survivors
    await asyncio.sleep(20)
    assert sim.committed(has_voted) == 3

    # The new term decides round 4 afresh.
    deliver(sim, make_restart(sim, 3, voters=survivors), to=has_not_voted)
    await sim.until_round(6, *survivors)
    new_value = stored_value(sim, has_voted, 4)
    assert stored_value(sim, has_not_voted, 4) == new_value
    assert new_value != voted_values[has_voted]

    # The dead voters come back, and adopt the new value.
    await start_peers(sim, set(PEERS) - set(survivors))
    await sim.until_round(sim.committed(has_voted) + 3)
    assert {stored_value(sim, number, 4) for number in PEERS} == {new_value}
    await sim.finish()
    check_records(sim)


@LONG
@in_virtual_time
async def test_the_higher_term_wins_over_a_majority_that_was_only_away() -> None:
    minority = (0, 1)
    majority = (2, 3, 4)
    sim = await start_swarm(founders_charter(), until_round=2)
    partition(sim, minority, majority)
    await sleep_with_slow_trainers(sim, 12, training_s=4.0)

    fork_round = sim.committed(0)
    deliver(sim, make_restart(sim, fork_round, voters=minority))
    await sim.until_round(fork_round + 3, *minority)
    assert sim.committed(2) > fork_round, "the majority has continued meanwhile"
    sim.network.heal()
    await until_in_new_term(sim, majority)
    await sim.until_round(latest_round(sim) + 2)

    for number in majority:
        (switch,) = sim.peers[number].events_of(events.ChainSwitched)
        assert switch.fork_round == fork_round
    assert len({sim.decided(number, fork_round + 1).digest for number in PEERS}) == 1
    await sim.finish()


@in_virtual_time
async def test_rolled_back_round_is_not_committed_again_in_the_new_term() -> None:
    """All peers have voted for the round, and none may bring that vote into the new term."""
    sim = await start_swarm(founders_charter(), until_round=3)
    abandoned_round = sim.committed(0)
    abandoned_digest = sim.decided(0, abandoned_round).digest

    deliver(sim, make_restart(sim, abandoned_round - 1, voters=PEERS))
    await until_in_new_term(sim, PEERS)
    await sim.until_round(abandoned_round + 1)

    for peer in sim.peers.values():
        position = last_position(sim.run_info, peer.store.load_record)
        assert next_term(sim.run_info, position.voter_set.term) == 2
    (new_digest,) = {sim.decided(number, abandoned_round).digest for number in PEERS}
    assert new_digest != abandoned_digest
    await sim.finish()


@in_virtual_time
async def test_witness_that_missed_a_rollback_votes_again() -> None:
    witnesses = (id_of(WITNESS),)
    sim = await start_swarm(founders_charter(2, witnesses=witnesses))
    await sim.start_witness(WITNESS)
    await sim.until_round(3)
    abandoned_round = sim.committed(0)

    sim.kill(WITNESS)
    deliver(sim, make_restart(sim, abandoned_round - 1, voters=(0, 1), witnesses=witnesses))
    await until_in_new_term(sim, (0, 1))
    await sim.until_round(abandoned_round + 2, 0, 1)
    await sim.start_witness(WITNESS)
    await sleep_with_slow_trainers(sim, 10, training_s=4.0)

    # Without peer 1, peer 0 needs the witness for two of three votes.
    sim.kill(1)
    await sim.until_round(sim.committed(0) + 2, 0)
    await sim.finish()


@in_virtual_time
async def test_second_restart_of_the_same_record_can_add_a_witness() -> None:
    # Without a cap on its weight, one member may continue alone.
    sim = await start_and_lose_majority(change_charter(founders_charter(), weights={"cap_percent": 100}))
    stalled_at = sim.committed(0)

    # The first restart has no quorum either, because peer 2 is dead.
    deliver(sim, make_restart(sim, stalled_at, voters=(0, 2)))
    await asyncio.sleep(20)
    assert sim.committed(0) == stalled_at

    deliver(sim, make_restart(sim, stalled_at, voters=SURVIVORS, term=2, witnesses=(id_of(WITNESS),)))
    await sim.start_witness(WITNESS)
    await sim.until_round(stalled_at + 1, *SURVIVORS)

    # Without peer 1, peer 0 needs the witness for two of three votes.
    sim.kill(1)
    await sim.until_round(stalled_at + 3, 0)
    await finish_and_check(sim)


def add_strangers_signature(restart: bytes) -> bytes:
    signed = restarts.decode(restart)
    strangers = msgspec.structs.replace(signed.signatures[0], key=id_of(50))
    return restarts.encode(msgspec.structs.replace(signed, signatures=(*signed.signatures, strangers)))


def change_run_id(restart: bytes) -> bytes:
    signed = restarts.decode(restart)
    payload = msgspec.structs.replace(signed.restart, run_id="0" * 64)
    return restarts.encode(msgspec.structs.replace(signed, restart=payload))


@in_virtual_time
async def test_invalid_restarts_are_refused_with_a_reason() -> None:
    sim = await start_and_lose_majority()
    stalled_at = sim.committed(0)
    valid = make_restart(sim, stalled_at, voters=SURVIVORS)

    with pytest.raises(ProtocolError, match="2 of 3 founders and has 1"):
        deliver(sim, make_restart(sim, stalled_at, voters=SURVIVORS, signers=1))
    with pytest.raises(ProtocolError, match="not one of the charter's founders"):
        deliver(sim, add_strangers_signature(valid))
    with pytest.raises(ProtocolError, match="2 of 3 founders and has 0"):
        deliver(sim, valid.replace(b'"term":1', b'"term":2'))
    with pytest.raises(ProtocolError, match="restart: "):
        deliver(sim, valid[:-2])
    with pytest.raises(ProtocolError, match="another run"):
        deliver(sim, change_run_id(valid))

    # A restart from an unknown record is valid, but the peer can only wait.
    deliver(sim, make_restart(sim, stalled_at, voters=SURVIVORS, record_digest=bytes(32)))
    await asyncio.sleep(10)
    assert has_noted(sim, 0, "waits for a peer with that chain")
    assert sim.committed(0) == stalled_at

    # A later term replaces it. That term's restart may be repeated.
    second_term = make_restart(sim, stalled_at, voters=SURVIVORS, term=2)
    deliver(sim, second_term)
    await sim.until_round(stalled_at + 1, *SURVIVORS)
    deliver(sim, second_term)
    await finish_and_check(sim)


@in_virtual_time
async def test_old_run_refuses_a_second_restart_of_the_same_term() -> None:
    """Newer runs order such restarts by their digests."""
    sim = await start_swarm(change_charter(legacy_charter(3), founders=founders_charter().founders), until_round=2)
    deliver(sim, make_restart(sim, 2, voters=SURVIVORS))
    await sim.until_round(3, *SURVIVORS)

    with pytest.raises(ProtocolError, match="a second restart of term 1"):
        deliver(sim, make_restart(sim, 2, voters=(0, 1, 2)))

    await finish_and_check(sim)
