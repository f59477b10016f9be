"""Tests of the checks in `invariants.py`: each test plants one bug, which the checks must detect.

A voter's *acceptor* stores its Paxos promise and vote on disk. A *ballot* names one attempt at a round and its leader,
and a *value* is the outcome that this leader proposes.
"""

import asyncio
from collections.abc import Callable
from unittest.mock import patch

import msgspec
import pytest

from benchmarks.memory_network import run_virtual
from swarm.chain.roster import result_digest
from swarm.chain.voting.rule import VotingRule
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.reduce import attempt as attempts
from swarm.reduce.attempt import ChunkResults
from swarm.reduce.reduction import Reduction
from swarm.round.attempts import shared_steps
from swarm.round.votes.acceptor import AcceptorState
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.long import LONG
from tests.simulated.chaos.invariants import (
    check_agreement,
    check_bugs,
    check_heads,
    check_promises,
    check_records,
    check_replay,
)
from tests.simulated.swarm_helpers import finish_and_check, in_virtual_time, partition, start_peers
from tests.simulation import Simulation

PEERS = 3
FIRST_BALLOT = wire.Ballot(1, PeerId("a"))
SECOND_BALLOT = wire.Ballot(2, PeerId("b"))


def make_simulation(peers: int = PEERS, seed: int = 1) -> Simulation:
    return Simulation(consortium_charter(peers, ceiling_s=5.0), seed=seed)


async def run_swarm(*, seconds: float) -> Simulation:
    sim = make_simulation()
    await start_peers(sim, range(PEERS))
    await asyncio.sleep(seconds)
    await sim.finish()
    return sim


def plant_vote(sim: Simulation, ballot: wire.Ballot, value: bytes, *, voter: int) -> None:
    """Put a promise and a vote for round 1 into the journal of a peer's disk."""
    sim._machine(voter).disk.promises.append(AcceptorState(1, ballot, wire.Accepted(ballot, value)))


def complains(check: Callable[[Simulation], object], sim: Simulation) -> bool:
    try:
        check(sim)
    except Exception:  # noqa: BLE001 - any complaint counts
        return True
    return False


@in_virtual_time
async def test_a_sound_swarm_passes() -> None:
    sim = await run_swarm(seconds=6.0)

    assert sim.committed(0) >= 3
    sim.check()


def test_vote_below_a_promise_is_detected() -> None:
    sim = make_simulation()
    sim._machine(0).disk.promises.append(AcceptorState(1, promised=SECOND_BALLOT))
    plant_vote(sim, FIRST_BALLOT, b"value", voter=0)

    with pytest.raises(AssertionError, match="took a promise back"):
        check_promises(sim)


def test_two_votes_in_one_ballot_are_detected() -> None:
    sim = make_simulation()
    plant_vote(sim, FIRST_BALLOT, b"one", voter=0)
    plant_vote(sim, FIRST_BALLOT, b"other", voter=0)

    with pytest.raises(AssertionError, match="voted twice"):
        check_promises(sim)


def test_two_values_in_one_ballot_are_detected() -> None:
    sim = make_simulation()
    plant_vote(sim, FIRST_BALLOT, b"one", voter=0)
    plant_vote(sim, FIRST_BALLOT, b"other", voter=1)

    with pytest.raises(AssertionError, match="two values in one ballot"):
        check_agreement(sim, chain=[])


def test_later_vote_against_a_decision_is_detected() -> None:
    sim = make_simulation()
    plant_vote(sim, FIRST_BALLOT, b"one", voter=0)
    plant_vote(sim, FIRST_BALLOT, b"one", voter=1)
    plant_vote(sim, SECOND_BALLOT, b"other", voter=2)

    with pytest.raises(AssertionError, match="decided and then voted on differently"):
        check_agreement(sim, chain=[])


def test_acceptor_that_forgets_on_restart_is_detected() -> None:
    """Peers are killed and restarted all the time, with empty acceptors. Under some seed, that breaks a rule."""

    async def run_forgetful_swarm(seed: int) -> None:
        sim = make_simulation(seed=seed)
        sim.write_s = lambda: sim.random.uniform(0.0, 0.01)
        await start_peers(sim, range(PEERS))
        for _ in range(40):
            await asyncio.sleep(sim.random.uniform(0.1, 1.0))
            for number in sim.random.sample(range(PEERS), sim.random.randint(1, PEERS)):
                sim.kill(number)
                sim.peers[number].disk.files._acceptor = None
                await sim.start(number)
        await finish_and_check(sim)

    with pytest.raises(AssertionError, match=r"took a promise back|voted twice|two values|differently|quorum for"):
        for seed in range(20):
            run_virtual(run_forgetful_swarm(seed))


@LONG
@in_virtual_time
async def test_commit_with_too_few_votes_is_detected() -> None:
    """Each peer is cut off, and commits with its own vote. The checks count with the real quorum."""
    sim = Simulation(change_charter(consortium_charter(PEERS, ceiling_s=5.0), weights={"cap_percent": 100}), seed=1)
    with patch.object(VotingRule, "has_quorum", lambda _self, peers: bool(set(peers))):
        await start_peers(sim, range(PEERS))
        partition(sim, [0], [1], [2])
        await sim.until_round(2, within_s=60.0)
        await sim.finish()

    assert complains(check_heads, sim)
    assert complains(check_records, sim)


class DigestThatMatchesAnything(bytes):
    def __eq__(self, other: object) -> bool:
        return True

    def __ne__(self, other: object) -> bool:
        return False

    __hash__ = bytes.__hash__


class UnhandledError(Exception):
    """Replaces the protocol's own error, so that a refusal crashes the peer instead of being handled."""


@pytest.fixture
def corrupted_results(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make every owner send the other peers a result with one bit changed."""
    real_send_result = Reduction.send_result

    async def send_result(reduction: Reduction, stream: AuditedStream, result: wire.ChunkResult) -> None:
        data = bytearray(result.data)
        data[0] ^= 1
        await real_send_result(reduction, stream, msgspec.structs.replace(result, data=memoryview(bytes(data))))

    monkeypatch.setattr(Reduction, "send_result", send_result)


@pytest.mark.usefixtures("corrupted_results")
@in_virtual_time
async def test_corrupted_results_break_no_invariant_while_peers_verify_digests() -> None:
    sim = await run_swarm(seconds=6.0)

    sim.check()


@pytest.mark.usefixtures("corrupted_results")
@in_virtual_time
async def test_applying_unverified_results_is_detected() -> None:
    real_put = ChunkResults.put

    def lenient_digest(contributors: bytes, data: bytes) -> bytes:
        return DigestThatMatchesAnything(result_digest(contributors, data))

    def put_without_known_digest(results: ChunkResults, result: wire.ChunkResult, _digest: bytes = b"") -> object:
        return real_put(results, result)

    with (
        patch.object(attempts, "result_digest", lenient_digest),
        patch.object(ChunkResults, "put", put_without_known_digest),
        patch.object(shared_steps, "ProtocolError", UnhandledError),
    ):
        sim = await run_swarm(seconds=6.0)

    def check_records_and_replay(sim: Simulation) -> None:
        check_replay(sim, check_records(sim))

    assert any(complains(check, sim) for check in (check_heads, check_records_and_replay, check_bugs))


@in_virtual_time
async def test_a_dead_process_writes_nothing() -> None:
    sim = make_simulation(peers=1)
    peer = await sim.start(0)
    await sim.until_round(1)
    assert peer.mount is not None
    late_state = AcceptorState(round=99)

    sim.kill(0)

    with pytest.raises(asyncio.CancelledError):
        await peer.mount.save_acceptor(msgspec.msgpack.encode(late_state))
    assert all(state.round < late_state.round for state in peer.disk.promises)
