"""Tests that an observer follows the chain through amendments, rejections and restarts, and refuses false chains."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import reduce
from itertools import takewhile

import msgspec
import numpy as np
import pytest

from benchmarks.memory_network import run_virtual
from swarm.chain.run import Run
from swarm.charter import restart as restarts
from swarm.charter.manifest import Charter, QualityVotes, Quorum
from swarm.charter.restart import Restart, SignedRestart
from swarm.charter.signing import run_id
from swarm.observer.observed_chain import KEPT_ROUNDS, ObservedChain
from swarm.sync.client import ChainClient
from swarm.telemetry.facts import Facts, apply
from swarm.telemetry.seen import ChainSwitch, RecordSeen, Seen
from swarm.telemetry.view import View, view
from tests.governing import make_amendment
from tests.simulated.swarm_helpers import round_context
from tests.simulation import CREATED_S, MEMBER_KEYS, Simulation, make_charter, peer_identity

IDS = tuple(peer_identity(number).peer_id for number in range(5))
MOST = 16
"""The most records in one answer."""


def giving(records: Mapping[int, bytes], most: int = MOST) -> Callable[[int], Awaitable[list[bytes]]]:
    """Answers with a few of these records, as an observed peer does."""

    async def ask(first: int) -> list[bytes]:
        return [records[number] for number in takewhile(records.__contains__, range(first, first + most))]

    return ask


def records_of(sim: Simulation, number: int) -> dict[int, bytes]:
    return {each: sim.decided(number, each).record for each in range(1, sim.committed(number) + 1)}


class Watching:
    """An observer that asks simulated peers for their records."""

    def __init__(self, run: Run) -> None:
        self.told: list[Seen] = []
        self.chain = ObservedChain(run, self.told.append)

    async def follow(self, ask: Callable[[int], Awaitable[list[bytes]]]) -> str:
        return await ChainClient(self.chain).follow(self.chain.source(ask))

    async def ask(self, sim: Simulation, number: int) -> None:
        assert not await self.follow(giving(records_of(sim, number)))

    async def until_level(self, sim: Simulation, number: int) -> None:
        """Ask peer `number` for records until the observer has reached that peer's head."""
        for _ in range(20):
            await self.ask(sim, number)
            if self.chain.position.digest == sim.decided(number, sim.committed(number)).digest:
                return
        raise AssertionError("it does not come to an end")

    @property
    def seen(self) -> View:
        return view(reduce(apply, self.told, Facts()), CREATED_S)


def digests(sim: Simulation, number: int) -> list[str]:
    return [sim.decided(number, each).value.state_digest.hex() for each in range(1, sim.committed(number) + 1)]


def played(script: Callable[[Simulation], object], charter: Charter, scores: dict | None = None) -> None:
    async def main() -> None:
        sim = Simulation(charter)
        sim.scores.update(scores or {})
        for number in range(len(charter.genesis.peers)):
            await sim.start(number)
        await sim.until_round(2)
        result = script(sim)
        assert asyncio.iscoroutine(result)
        await result
        await sim.finish()

    run_virtual(main())


def test_amended_rules_are_followed() -> None:
    async def script(sim: Simulation) -> None:
        document = make_amendment(sim.run_info.rules, MEMBER_KEYS[:9], from_round=4, reduce={"min_contributors": 2})
        await sim.peers[1].store.save_document("dropped.json", document)
        await sim.until_round(6)
        watching = Watching(Run(sim.charter))
        await watching.until_level(sim, 2)
        assert watching.chain.position.rules.epoch == 1
        assert len(watching.seen.rounds) == sim.committed(2)

    played(script, make_charter(3))


def test_rejected_round_is_shown_with_its_votes_and_no_contributors() -> None:
    def grows(base_N: np.ndarray) -> float:
        return 1.0 / float(np.dot(base_N, base_N))

    async def script(sim: Simulation) -> None:
        watching = Watching(Run(sim.charter))
        await watching.until_level(sim, 0)
        for row in watching.seen.rounds:
            assert row.verified
            assert (row.rejecting, row.accepting, row.counted) == (3.0, 0.0, 0)

    charter = msgspec.structs.replace(make_charter(3), quality=QualityVotes())
    played(script, charter, dict.fromkeys(range(3), grows))


def restart(sim: Simulation, round_number: int, number: int, *peers: int) -> bytes:
    payload = Restart(
        run_id=run_id(sim.charter),
        term=1,
        round=round_number,
        record=sim.decided(number, round_number).digest.hex(),
        peers=tuple(IDS[each] for each in peers),
    )
    return restarts.encode(restarts.sign_restart(SignedRestart(restart=payload), sim.charter, MEMBER_KEYS[0]))


def test_observer_switches_to_a_founders_restart_whatever_it_saw_before() -> None:
    """The founders restart the smaller side of a partition, while the observed larger side continues."""

    async def script(sim: Simulation) -> None:
        sim.network.partition([IDS[0], IDS[1]], [IDS[2], IDS[3], IDS[4]])
        await asyncio.sleep(12)
        last_committed = sim.committed(0)
        watching = Watching(Run(sim.charter))
        await watching.until_level(sim, 2)
        assert watching.chain.position.round > last_committed
        old = digests(sim, 2)
        engine = sim.peers[0].engine
        assert engine is not None
        engine.restart((restart(sim, last_committed, 0, 0, 1),))
        await sim.until_round(sim.committed(2) + 2, 0, 1)
        await watching.until_level(sim, 0)
        (parted,) = [each for each in watching.told if isinstance(each, ChainSwitch)]
        assert parted.round == last_committed
        assert watching.chain.position.voter_set.term == 1
        new = digests(sim, 0)
        assert new[last_committed] != old[last_committed]
        assert [row.state_digest for row in watching.seen.rounds] == new
        assert not any(row.states_differ for row in watching.seen.rounds)
        await watching.ask(sim, 2)  # a peer that is still on the old chain convinces no observer
        await watching.ask(sim, 2)
        assert [row.state_digest for row in watching.seen.rounds] == new

    played(script, make_charter(5))


def test_a_fork_is_found_further_back_than_one_answer_reaches() -> None:
    async def script(sim: Simulation) -> None:
        await sim.until_round(3)
        sim.network.partition([IDS[0]], [IDS[1], IDS[2]])
        last_committed = sim.committed(0)
        watching = Watching(Run(sim.charter))
        await sim.until_round(last_committed + 5, 1, 2)  # the look eight rounds back begins with shared records
        await watching.until_level(sim, 1)
        round_context(sim, 0).replica.receive_restarts((restart(sim, last_committed, 0, 0),))
        await sim.until_round(watching.chain.position.round + 1, 0)
        assert not await watching.follow(giving(records_of(sim, 0), most=1))
        assert [each.round for each in watching.told if isinstance(each, ChainSwitch)] == [last_committed]

    played(script, make_charter(3))


def test_observer_follows_the_heavier_side_of_a_partition() -> None:
    async def script(sim: Simulation) -> None:
        sim.network.partition([IDS[0], IDS[1]], [IDS[2], IDS[3], IDS[4]])
        await asyncio.sleep(20)
        watching = Watching(Run(sim.charter))
        await watching.until_level(sim, 0)
        lighter = digests(sim, 0)
        assert [row.state_digest for row in watching.seen.rounds] == lighter
        await sim.until_round(len(lighter) + 1, 2, 3, 4)
        for _ in range(6):
            await watching.ask(sim, 2)
        heavier = digests(sim, 2)
        assert [row.state_digest for row in watching.seen.rounds] == heavier
        assert heavier[-1] not in lighter
        for _ in range(6):
            await watching.ask(sim, 0)
        assert [row.state_digest for row in watching.seen.rounds] == heavier
        assert sum(isinstance(each, ChainSwitch) for each in watching.told) == 1

    played(script, msgspec.structs.replace(make_charter(5), quorum=Quorum(kind="available")))


def test_records_that_extend_no_known_record_are_refused() -> None:
    async def script(sim: Simulation) -> None:
        await sim.until_round(4)
        watching = Watching(Run(sim.charter))
        await watching.until_level(sim, 0)
        good = records_of(sim, 0)
        elsewhere = Watching(Run(msgspec.structs.replace(sim.charter, members=sim.charter.members[:11])))
        assert await elsewhere.follow(giving(good))
        assert not elsewhere.told
        last = watching.chain.position.round
        await sim.until_round(last + 1)
        bad = {each: data[:-8] + bytes([data[-8] ^ 1]) + data[-7:] for each, data in records_of(sim, 0).items()}
        assert not await watching.follow(giving(bad | good)), "nothing new, and nothing wrong"
        assert await watching.follow(giving(bad))
        assert watching.chain.position.round == last

    played(script, make_charter(3))


def test_old_records_are_discarded(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(sim: Simulation) -> None:
        await sim.until_round(6)
        watching = Watching(Run(sim.charter))
        await watching.until_level(sim, 0)
        assert (
            len(watching.chain.store._records)
            == len(watching.chain._points) - 1
            == 3
            < len(watching.told)
            == sim.committed(0)
        )
        assert all(isinstance(each, RecordSeen) for each in watching.told)

    monkeypatch.setattr("swarm.observer.observed_chain.KEPT_ROUNDS", 3)
    assert KEPT_ROUNDS > MOST
    played(script, make_charter(3))
