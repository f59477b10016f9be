"""Tests that a copy of a lone founder's opening key is useless once the run is under way."""

import asyncio
from collections.abc import AsyncGenerator

import pytest
from msgspec.structs import replace

from swarm import events
from swarm.chain.position import ChainPosition
from swarm.chain.restarts import read_restart
from swarm.chain.run import Run
from swarm.charter import restart as restarts
from swarm.charter.restart import MAX_OPENING_TERM, YOUNG_ROUNDS, Restart, SignedRestart
from swarm.errors import CharterError, ProtocolError
from swarm.identity.key import Identity
from swarm.storage.memory_store import MemoryStore
from swarm.storage.stored_chain import StoredChain
from swarm.sync.forks import find_fork
from tests.charters import OPENING_KEY, open_charter
from tests.simulated.swarm_helpers import id_of, in_virtual_time, round_context, start_swarm, wait_until
from tests.simulation import MEMBER_KEYS, Simulation

CHARTER = open_charter()
RUN = Run(CHARTER)
FOUNDERS_KEY = MEMBER_KEYS[0]


def beginning(term: int = 1) -> Restart:
    """Return a restart with which peer 0 begins the run."""
    return Restart(run_id=RUN.id, term=term, round=0, record="", peers=(id_of(0),), members=("founder",))


def signed_by(key: Identity, restart: Restart) -> bytes:
    return restarts.encode(restarts.sign_restart(SignedRestart(restart=restart), CHARTER, key))


def deliver(sim: Simulation, document: bytes) -> None:
    round_context(sim, 0).replica.receive_restarts((document,))


async def start_with(document: bytes, until_round: int) -> Simulation:
    """Start a run whose first round follows this restart."""
    sim = await start_swarm(CHARTER)
    engine = sim.peers[0].engine
    assert engine is not None
    await wait_until(lambda: engine.ctx is not None, within_s=20)
    deliver(sim, document)
    await sim.until_round(until_round)
    assert sim.peers[0].events_of(events.Restarted)
    return sim


@pytest.mark.parametrize(
    "changes", [{"round": 3, "record": "a" * 64}, {"undoes": 3}, {"finish_from": 3}, {"term": MAX_OPENING_TERM + 1}]
)
def test_opening_key_signs_nothing_but_a_beginning(changes: dict[str, object], monkeypatch: pytest.MonkeyPatch) -> None:
    restart = replace(beginning(), **changes)
    with pytest.raises(CharterError, match="can only name the peers that begin"):
        signed_by(OPENING_KEY, restart)

    with monkeypatch.context() as without_check:
        without_check.setattr(restarts, "_check_opening", lambda _: None)
        document = signed_by(OPENING_KEY, restart)
    with pytest.raises(ProtocolError, match="can only name the peers that begin"):
        read_restart(document, RUN)


def test_opening_needs_a_valid_signature() -> None:
    signed = restarts.decode(signed_by(OPENING_KEY, beginning()))

    with pytest.raises(CharterError, match="not validly signed"):
        restarts.verify_restart(replace(signed, restart=beginning(term=2)), CHARTER)


@in_virtual_time
async def test_key_expires_with_the_first_round_of_a_server_that_keeps_the_model() -> None:
    sim = await start_swarm(CHARTER, until_round=1)

    with pytest.raises(ProtocolError, match="expired"):
        deliver(sim, signed_by(OPENING_KEY, beginning()))
    await sim.finish()


@in_virtual_time
async def test_young_run_may_begin_anew_and_an_older_one_only_by_its_founder() -> None:
    sim = await start_with(signed_by(OPENING_KEY, beginning()), until_round=2)
    deliver(sim, signed_by(OPENING_KEY, beginning(term=2)))
    assert round_context(sim, 0).replica.is_restart_due
    await sim.finish()

    sim = await start_with(signed_by(OPENING_KEY, beginning()), until_round=YOUNG_ROUNDS + 1)
    with pytest.raises(ProtocolError, match="expired"):
        deliver(sim, signed_by(OPENING_KEY, beginning(term=2)))
    deliver(sim, signed_by(FOUNDERS_KEY, beginning(term=2)))
    assert round_context(sim, 0).replica.is_restart_due
    await sim.finish()


@in_virtual_time
async def test_founders_restart_does_not_revive_the_key() -> None:
    sim = await start_with(signed_by(FOUNDERS_KEY, beginning()), until_round=1)

    with pytest.raises(ProtocolError, match="expired"):
        deliver(sim, signed_by(OPENING_KEY, beginning(term=2)))
    await sim.finish()


@in_virtual_time
async def test_holder_of_the_true_records_refuses_a_chain_that_an_expired_key_began() -> None:
    opening = signed_by(OPENING_KEY, beginning())
    true_run = await start_swarm(CHARTER, until_round=2)
    await true_run.finish()
    false_run = await start_with(opening, until_round=3)
    await false_run.finish()

    async def false_records(first: int) -> AsyncGenerator[bytes]:
        for number in range(first, 4):
            yield false_run.decided(0, number).record

    chain = StoredChain(RUN, MemoryStore(), ChainPosition.genesis(RUN))
    await chain.add(chain.position.verify(RUN, true_run.decided(0, 1).record))

    assert await find_fork(chain, false_records, our_round=1, their_round=3, first_rounds_back=1) is None
    with pytest.raises(ProtocolError, match="expired"):
        await chain.restart((opening,), lambda _: asyncio.sleep(0))
