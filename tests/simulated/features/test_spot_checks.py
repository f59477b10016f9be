"""Tests of spot checks between real engines.

The model is a stand-in: a sequence's gradient is a random vector, and an update is the sum of such gradients.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from random import Random

import numpy as np
import pytest
from msgspec.structs import replace

from benchmarks.home.charters import TEXT
from benchmarks.memory_network import run_virtual
from benchmarks.shared_work import memoised
from swarm import events
from swarm.chain.roster import Roster
from swarm.chain.verdicts import Standing
from swarm.charter.manifest import Charter, Data, Quorum, Weights
from swarm.charter.needs import with_needs
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.node.spot_checks import coordinator
from swarm.node.spot_checks.trainer_side import SpotCheck
from swarm.node.training.interface import Update
from swarm.storage.head import Head
from swarm.storage.tokens import read_claims
from tests.long import LONG
from tests.simulation import REGIONS, Simulation, make_charter, with_timed_rounds

ELEMENTS = 3072
LENGTH = 7
READ = 40
ROUND_S = 5.0
CHECKED = Standing.CHECKED
UNCHECKED = Standing.UNCHECKED
FAILED = Standing.FAILED


def charter() -> Charter:
    made = with_timed_rounds(
        make_charter(1, elements=ELEMENTS, ceiling_s=10.0, regions=REGIONS[:1]), ROUND_S, is_guarded=True
    )
    made = replace(made, training=replace(made.training, sequence_length=LENGTH), data=Data(corpora=(TEXT,)))
    weights = Weights(policy="tokens", audited=True)
    quorum = Quorum(kind="committee", spread=True)
    return with_needs(replace(made, weights=weights, quorum=quorum))


def unit(x_n: np.ndarray) -> np.ndarray:
    return x_n / (np.linalg.norm(x_n) or 1)


def gradient(start: int) -> np.ndarray:
    return np.random.default_rng(start).standard_normal(ELEMENTS, np.float32)


class Text:
    """A corpus in which each sequence encodes its own offset."""

    def shard_bytes(self, corpus: str, shard: int) -> int:
        return 0 if shard else 2**40

    def read_shard(self, corpus: str, shard: int, start: int, count: int) -> bytes:
        return start.to_bytes(count)


class Pc:
    def __init__(self, sim: Simulation, number: int, fault: str) -> None:
        self._sim = sim
        self._number = number
        self.fault = fault
        self._answer = wire.Cosines()

    def _starts(self, round_number: int) -> list[int]:
        return Random(f"{self._number} {round_number}").sample(
            range(2**39), {"fast": 2 * READ, "slow": 2}.get(self.fault, READ)
        )

    def make_update(self, head: Head) -> Update:
        starts = self._starts(0 if self.fault == "repeats" else head.round + 1)
        update_N = head.base_N[:] * np.float32(0.01) if self.fault == "idle" else sum(map(gradient, starts)) / 1000
        return Update(update_N, len(starts) * LENGTH * (50 if self.fault in ("idle", "boasts") else 1))

    def claim(self, round_number: int) -> wire.Claim:
        if self.fault == "own text":
            return wire.Claim()
        false = wire.Sequences("f" * 64, 0, 1, (1,)), wire.Sequences(TEXT.digest, 9, 4, (2**50,))
        return wire.Claim((wire.Sequences(TEXT.digest, 0, 1, tuple(self._starts(round_number))), *false), True)

    def give(self, audit: SpotCheck) -> None:
        directions_Pn = np.stack([unit(update_n) for update_n in audit.updates(self._sim.run_info)])
        places = np.r_[*audit.places(self._sim.run_info)]
        rows = [
            tuple((directions_Pn @ unit(gradient(int.from_bytes(data))[places])).tolist()) for data in audit.sequences
        ]
        spoilt = {"slanders": [(0.0, *row[1:]) for row in rows], "nan": [(math.nan,) * len(rows[0])] * len(rows)}
        if self.fault != "hangs":
            self._answer = wire.Cosines(audit.opened.id, tuple((spoilt | {"torn": rows[1:]}).get(self.fault, rows)))

    def cosines(self) -> wire.Cosines:
        return self._answer


class Town:
    """A simulated run in which peer 0 is the server, and the other peers are volunteers' PCs."""

    def __init__(self) -> None:
        self.sim = Simulation(charter())
        self.pcs = dict[int, Pc]()

    async def start_server(self) -> None:
        engine = (await self.sim.start(0, trains=False)).engine
        while engine.ctx is None or not engine.background_tasks:  # noqa: ASYNC110 - in virtual time
            await asyncio.sleep(0.01)
        engine.background_tasks.append(
            asyncio.create_task(coordinator.SpotCheckCoordinator(engine.ctx, Text(), Random(0)).run())
        )
        self.examining = engine.background_tasks[-1]

    async def start(self, *faults: str) -> None:
        await self.start_server()
        for number, fault in enumerate(faults, 1):
            pc = self.pcs[number] = Pc(self.sim, number, fault)
            (await self.sim.start(number)).engine.checked_trainer = pc
            while number not in self.sim.trainers:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            self.sim.trainers[number].make_update = pc.make_update

    async def after(self, rounds: int) -> list[Standing]:
        """The PCs' standings. Rounds must keep their pace."""
        await self.sim.until_round(self.sim.committed(0) + rounds, 0, within_s=(rounds + 2) * 1.1 * ROUND_S)
        assert not self.examining.done(), self.examining.exception()
        return [self.roster.standing[self.sim.peers[number].id] for number in self.pcs]

    @property
    def roster(self) -> Roster:
        return self.sim.decided(0, self.sim.committed(0)).roster

    def weights(self) -> list[int]:
        return [self.roster.weights[self.roster.index[self.sim.peers[n].id]] // (READ * LENGTH) for n in self.pcs]

    def named(self, at: int = 0) -> set[int]:
        failed = {event.peer for event in self.sim.peers[at].events_of(events.AuditVerdict) if not event.has_passed}
        return {number for number in self.pcs if self.sim.peers[number].id in failed}


def play(story: Callable[[Town], Awaitable[None]], share: float = 2.0) -> None:
    """Run a scenario with a raised budget share, because the usual one would pay for hardly any spot check here."""

    async def main() -> None:
        await story(town := Town())
        await town.sim.finish()

    with memoised(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(coordinator, "BUDGET_SHARE", share)
        run_virtual(main())


@LONG
def test_weight_and_votes_are_earned_lost_and_earned_again() -> None:
    async def story(town: Town) -> None:
        await town.start("", "", "", "fast", "idle")
        await town.after(2)
        assert town.weights() == [1] * 5
        assert await town.after(10) == [CHECKED] * 4 + [FAILED]
        assert town.weights() == [1, 1, 1, 2, 0]
        server = town.sim.peers[0]
        assert len(read_claims(charter(), server.engine.load_record, town.roster.round).tokens) == 4
        voter = next(n for n in (1, 2, 3) if town.sim.peers[n].id in server.engine.head.voter_set.voters)
        town.pcs[voter].fault, town.pcs[5].fault = "repeats", ""
        assert await town.after(24) == [FAILED if number == voter else CHECKED for number in town.pcs]
        assert town.sim.peers[voter].id not in server.engine.head.voter_set.voters
        assert (town.named(), town.named(at=voter), town.named(at=4)) == ({voter, 5}, {voter}, set())

    play(story)


@LONG
@pytest.mark.parametrize("fault", ["slanders", "nan", "torn", "hangs"])
def test_household_of_broken_checkers_fails_nobody_and_delays_no_round(fault: str) -> None:
    async def story(town: Town) -> None:
        await town.start("", "", "", fault, fault)
        ids = [town.sim.peers[number].id for number in (4, 5)]
        town.sim.network.households = dict.fromkeys(ids, 1)
        assert FAILED not in (found := await town.after(16))
        assert found.count(CHECKED) >= 3
        assert not town.named()
        audits = [each for each in town.sim.peers[0].events_of(events.Audited) if each.auditor in ids]
        assert bool(audits) == (fault == "slanders")
        assert not any(each.t.keys() & ids for each in audits)

    play(story)


@LONG
def test_false_tokens_and_unknown_text_earn_nothing() -> None:
    async def story(town: Town) -> None:
        await town.start("", "slow", "", "", "boasts")
        *honest, boaster = await town.after(8)
        assert honest == [CHECKED] * 4
        assert boaster is not CHECKED
        assert max(town.weights()) == 1
        town.pcs[4].fault = "own text"
        assert (await town.after(24))[3] is UNCHECKED
        assert town.named() <= {5}

    play(story)


@LONG
def test_a_restarted_server_takes_its_verdicts_from_the_records() -> None:
    async def story(town: Town) -> None:
        await town.start("", "", "", "repeats")
        assert (before := await town.after(12)) == [CHECKED] * 3 + [FAILED]
        town.sim.kill(0)
        await town.sim.until_round(town.sim.committed(1) + 3, 1)
        await town.start_server()
        assert await town.after(2) == before

    play(story)


@LONG
@pytest.mark.parametrize(("pcs", "audits"), [(3, range(1)), (5, range(2, 4))])
def test_spot_checks_keep_to_their_budget_and_skip_a_run_of_three(pcs: int, audits: range) -> None:
    async def story(town: Town) -> None:
        await town.start("boasts", *[""] * (pcs - 1))
        await town.after(15)
        assert len(town.sim.peers[0].events_of(events.Audited)) in audits
        assert (town.weights()[0] == 1) == (pcs > 3)
        with pytest.raises((StreamLostError, ProtocolError)):  # only the coordinator may ask for a claim
            await town.sim.peers[2].engine.caller.ask(town.sim.peers[1].id, wire.GetClaim(9), wire.Claim, 2**20, 5)

    play(story, coordinator.BUDGET_SHARE)
