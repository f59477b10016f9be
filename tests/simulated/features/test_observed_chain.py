"""Tests that an observer follows the chain through amendments, rejections and restarts, and refuses false chains.

An observer verifies a run's records without taking part. If the chain forks, it prefers the side that the founders have
restarted, which has a higher term, and otherwise the side with more votes.
"""

import asyncio
from collections.abc import Mapping
from functools import reduce

import msgspec
import numpy as np
import pytest

from benchmarks.memory_network import run_virtual
from swarm.chain.restarts import next_term
from swarm.chain.run import Run
from swarm.charter.manifest import Charter, QualityVotes, Quorum
from swarm.charter.restart import Restart
from swarm.charter.signing import run_id
from swarm.identity.peer_id import PeerId
from swarm.observer.observed_chain import KEPT_ROUNDS, ObservedChain
from swarm.sync.client import ChainClient
from swarm.telemetry.facts import Facts, apply
from swarm.telemetry.seen import ChainSwitch, RecordSeen, Seen
from swarm.telemetry.view import View, view
from tests.charters import consortium_charter
from tests.governing import change_charter, make_amendment
from tests.legacy_charters import legacy_charter
from tests.simulated.features.helpers import ONE_CHUNK
from tests.simulated.steering import sign_as_founder
from tests.simulated.swarm_helpers import round_context
from tests.simulation import CREATED_S, MEMBER_KEYS, Simulation, peer_identity

PEER_IDS = tuple(peer_identity(number).peer_id for number in range(5))
RECORDS_PER_ANSWER = 16


def records_of(sim: Simulation, number: int) -> dict[int, bytes]:
    rounds = range(1, sim.committed(number) + 1)
    return {round_number: sim.decided(number, round_number).record for round_number in rounds}


def state_digests_of(sim: Simulation, number: int) -> list[str]:
    rounds = range(1, sim.committed(number) + 1)
    return [sim.decided(number, round_number).value.state_digest.hex() for round_number in rounds]


class Observer:
    def __init__(self, charter: Charter) -> None:
        self.observations: list[Seen] = []
        self.chain = ObservedChain(Run(charter), self.observations.append)

    async def offer(self, records: Mapping[int, bytes], records_per_answer: int = RECORDS_PER_ANSWER) -> str:
        """Let the observer follow a source with these records, by round. Return its complaint, or "" if it has none."""

        async def answer(first_round: int) -> list[bytes]:
            rounds = range(first_round, first_round + records_per_answer)
            return [records[round_number] for round_number in rounds if round_number in records]

        return await ChainClient(self.chain).follow(self.chain.source(answer))

    async def poll(self, sim: Simulation, number: int, *, times: int = 1) -> None:
        for _ in range(times):
            assert await self.offer(records_of(sim, number)) == ""

    async def catch_up_with(self, sim: Simulation, number: int) -> None:
        for _ in range(20):
            await self.poll(sim, number)
            if self.chain.position.digest == sim.decided(number, sim.committed(number)).digest:
                return
        pytest.fail("the observer never reaches the peer's head")

    def dashboard(self) -> View:
        return view(reduce(apply, self.observations, Facts()), CREATED_S)

    def shown_state_digests(self) -> list[str]:
        return [row.state_digest for row in self.dashboard().rounds]

    def fork_rounds(self) -> list[int]:
        """Return the last common round of each change of chains."""
        return [observation.round for observation in self.observations if isinstance(observation, ChainSwitch)]


async def start_genesis_peers(sim: Simulation) -> Simulation:
    for number in range(len(sim.charter.genesis.peers)):
        await sim.start(number)
    await sim.until_round(2)
    return sim


def sign_restart(sim: Simulation, *, after_round: int, voters: tuple[PeerId, ...]) -> bytes:
    """Return the founder's restart from one of peer 0's records."""
    record = sim.decided(0, after_round).digest.hex()
    return sign_as_founder(
        sim, Restart(run_id=run_id(sim.charter), term=1, round=after_round, record=record, peers=voters)
    )


def test_amended_rules_are_followed() -> None:
    async def main() -> None:
        sim = await start_genesis_peers(Simulation(consortium_charter(genesis=3, elements=ONE_CHUNK)))
        amendment = make_amendment(sim.run_info.rules, MEMBER_KEYS[:9], from_round=4, reduce={"min_contributors": 2})
        await sim.peers[1].store.save_document("dropped.json", amendment)
        await sim.until_round(6)
        observer = Observer(sim.charter)

        await observer.catch_up_with(sim, 2)

        assert observer.chain.position.rules.epoch == 1
        assert len(observer.dashboard().rounds) == sim.committed(2)
        await sim.finish()

    run_virtual(main())


def test_rejected_round_is_shown_with_its_votes_and_no_contributors() -> None:
    def worsening_loss(base_N: np.ndarray) -> float:
        # The simulated updates shrink the weights.
        return 1.0 / float(np.dot(base_N, base_N))

    async def main() -> None:
        sim = Simulation(
            msgspec.structs.replace(consortium_charter(genesis=3, elements=ONE_CHUNK), quality=QualityVotes())
        )
        sim.scores.update(dict.fromkeys(range(3), worsening_loss))
        await start_genesis_peers(sim)
        observer = Observer(sim.charter)

        await observer.catch_up_with(sim, 0)

        for row in observer.dashboard().rounds:
            assert row.verified
            assert row.rejecting == 3.0
            assert row.accepting == 0.0
            assert row.counted == 0
        await sim.finish()

    run_virtual(main())


def test_observer_switches_to_a_founders_restart_whatever_it_saw_before() -> None:
    async def main() -> None:
        # The observer first follows the majority side of a partition.
        sim = await start_genesis_peers(Simulation(consortium_charter(genesis=5, faults=0, elements=ONE_CHUNK)))
        sim.network.partition(PEER_IDS[:2], PEER_IDS[2:])
        await asyncio.sleep(12)
        fork_round = sim.committed(0)
        observer = Observer(sim.charter)
        await observer.catch_up_with(sim, 2)
        assert observer.chain.position.round > fork_round
        abandoned_digests = state_digests_of(sim, 2)

        # The founder restarts the minority side.
        engine = sim.peers[0].engine
        assert engine is not None
        engine.restart((sign_restart(sim, after_round=fork_round, voters=PEER_IDS[:2]),))
        await sim.until_round(sim.committed(2) + 2, 0, 1)
        await observer.catch_up_with(sim, 0)

        restarted_digests = state_digests_of(sim, 0)
        assert restarted_digests[fork_round] != abandoned_digests[fork_round]
        assert observer.fork_rounds() == [fork_round]
        assert next_term(sim.run_info, observer.chain.position.voter_set.term) == 2
        assert observer.shown_state_digests() == restarted_digests
        assert not any(row.states_differ for row in observer.dashboard().rounds)

        # A peer that is still on the old chain does not win the observer back.
        await observer.poll(sim, 2, times=2)
        assert observer.shown_state_digests() == restarted_digests
        await sim.finish()

    run_virtual(main())


def test_a_fork_is_found_further_back_than_one_answer_reaches() -> None:
    async def main() -> None:
        # Without a cap on its weight, one member may continue alone.
        charter = change_charter(consortium_charter(genesis=3, elements=ONE_CHUNK), weights={"cap_percent": 100})
        sim = await start_genesis_peers(Simulation(charter))
        await sim.until_round(3)
        sim.network.partition(PEER_IDS[:1], PEER_IDS[1:3])
        fork_round = sim.committed(0)
        # The search for the fork doubles its steps, so at eight rounds back it overshoots into the shared records.
        await sim.until_round(fork_round + 5, 1, 2)
        observer = Observer(sim.charter)
        await observer.catch_up_with(sim, 1)
        round_context(sim, 0).replica.receive_restarts(
            (sign_restart(sim, after_round=fork_round, voters=PEER_IDS[:1]),)
        )
        await sim.until_round(observer.chain.position.round + 1, 0)

        complaint = await observer.offer(records_of(sim, 0), records_per_answer=1)

        assert complaint == ""
        assert observer.fork_rounds() == [fork_round]
        await sim.finish()

    run_virtual(main())


def test_observer_follows_the_heavier_side_of_a_partition() -> None:
    """With the quorum "available", both sides keep committing."""

    async def main() -> None:
        charter = msgspec.structs.replace(
            legacy_charter(genesis=5, elements=ONE_CHUNK), quorum=Quorum(kind="available")
        )
        sim = await start_genesis_peers(Simulation(charter))
        sim.network.partition(PEER_IDS[:2], PEER_IDS[2:])
        await asyncio.sleep(20)
        observer = Observer(charter)
        await observer.catch_up_with(sim, 0)
        lighter_digests = state_digests_of(sim, 0)
        assert observer.shown_state_digests() == lighter_digests

        await sim.until_round(len(lighter_digests) + 1, 2, 3, 4)
        await observer.poll(sim, 2, times=6)
        heavier_digests = state_digests_of(sim, 2)
        assert heavier_digests[-1] not in lighter_digests
        assert observer.shown_state_digests() == heavier_digests

        await observer.poll(sim, 0, times=6)
        assert observer.shown_state_digests() == heavier_digests
        assert len(observer.fork_rounds()) == 1
        await sim.finish()

    run_virtual(main())


def with_broken_signature(record: bytes) -> bytes:
    damaged = bytearray(record)
    damaged[-8] ^= 1  # a record ends with its votes
    return bytes(damaged)


def test_records_that_extend_no_known_record_are_refused() -> None:
    async def main() -> None:
        sim = await start_genesis_peers(Simulation(consortium_charter(genesis=3, elements=ONE_CHUNK)))
        await sim.until_round(4)
        observer = Observer(sim.charter)
        await observer.catch_up_with(sim, 0)
        known_records = records_of(sim, 0)
        known_round = observer.chain.position.round

        observer_of_other_run = Observer(msgspec.structs.replace(sim.charter, members=sim.charter.members[:11]))
        assert await observer_of_other_run.offer(known_records) != ""
        assert not observer_of_other_run.observations

        # A source whose records all differ is blamed. One that agrees on the known rounds is merely of no use.
        await sim.until_round(known_round + 1)
        broken_records = {number: with_broken_signature(record) for number, record in records_of(sim, 0).items()}
        assert await observer.offer(broken_records | known_records) == ""
        assert await observer.offer(broken_records) != ""
        assert observer.chain.position.round == known_round
        await sim.finish()

    run_virtual(main())


def test_observer_keeps_more_records_than_one_answer_has() -> None:
    assert KEPT_ROUNDS > RECORDS_PER_ANSWER


def test_old_records_are_discarded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarm.observer.observed_chain.KEPT_ROUNDS", 3)

    async def main() -> None:
        sim = await start_genesis_peers(Simulation(consortium_charter(genesis=3, elements=ONE_CHUNK)))
        await sim.until_round(6)
        observer = Observer(sim.charter)

        await observer.catch_up_with(sim, 0)

        assert len(observer.observations) == sim.committed(0)
        assert all(isinstance(observation, RecordSeen) for observation in observer.observations)
        assert len(observer.chain.store._records) == 3
        assert len(observer.chain._points) == 3 + 1  # the positions after those records, and the one before
        await sim.finish()

    run_virtual(main())
