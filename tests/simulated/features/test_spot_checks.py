"""Tests of spot checks, in which volunteers verify that other volunteers have really trained, between real engines.

Each volunteer claims the sequences of the shared corpus that it has trained on. The run's server picks a checker, which
computes the gradients of some claimed sequences, and reports their cosines with the updates. From these, the server
derives each volunteer's standing: unchecked, checked or failed. Only a checked one gets the full weight of its tokens.
Events and charters still call a spot check an audit.

The model is a stand-in: a sequence's gradient is a random vector, and an update is the sum of such gradients.
"""

import asyncio
import math
from collections.abc import Sequence
from enum import Enum, auto
from functools import lru_cache
from random import Random

import numpy as np
import pytest

from benchmarks.home.charters import TEXT
from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.chain.verdicts import Standing
from swarm.charter.manifest import Charter
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.node.spot_checks import coordinator
from swarm.node.spot_checks.trainer_side import SpotCheck
from swarm.node.training.interface import Update
from swarm.storage.head import Head
from swarm.storage.tokens import read_claims
from tests.charters import open_charter
from tests.governing import change_charter
from tests.long import LONG
from tests.simulated.features.helpers import number_of
from tests.simulated.swarm_helpers import voting_peers, wait_until
from tests.simulation import Simulation

ELEMENTS = 3072
SEQUENCE_LENGTH = 7
USUAL_SEQUENCES = 40
"""How many sequences a volunteer trains on in a round."""
ROUND_S = 2.5
USUAL_BUDGET_SHARE = coordinator.BUDGET_SHARE


class Conduct(Enum):
    """How a volunteer behaves."""

    HONEST = auto()
    FAST = auto()
    """Is honest, and trains on twice as many sequences."""
    SLOW = auto()
    """Is honest, and trains on only two sequences."""
    PRIVATE_TEXT = auto()
    """Claims no sequences, so that it cannot be checked."""
    REPEATS = auto()
    """Sends the same update in every round."""
    BOASTS = auto()
    """Trains, but states fifty times its tokens."""
    IDLE = auto()
    """Boasts too, and does not train at all."""
    # These train honestly, but are faulty as checkers.
    SLANDERS = auto()
    REPORTS_NANS = auto()
    REPORTS_TOO_LITTLE = auto()
    NEVER_REPORTS = auto()


HONEST = Conduct.HONEST


@pytest.fixture(autouse=True)
def generous_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the share of the swarm's work that may go into spot checks, which would otherwise be too rare here."""
    monkeypatch.setattr(coordinator, "BUDGET_SHARE", 2.0)


def spot_checked_charter() -> Charter:
    charter = open_charter(
        round_s=ROUND_S, corpora=(TEXT,), elements=ELEMENTS, chunk_elements=ELEMENTS // 2, ceiling_s=10.0
    )
    return change_charter(charter, training={"sequence_length": SEQUENCE_LENGTH})


def normalise(x_n: np.ndarray) -> np.ndarray:
    return x_n / (np.linalg.norm(x_n) or 1)


@lru_cache(4096)
def gradient_of(sequence_offset: int) -> np.ndarray:
    return np.random.default_rng(sequence_offset).standard_normal(ELEMENTS, np.float32)


class FakeCorpus:
    """A corpus of one huge shard, in which each sequence encodes its own offset."""

    def shard_bytes(self, corpus: str, shard: int) -> int:
        return 2**40 if shard == 0 else 0

    def read_shard(self, corpus: str, shard: int, start: int, count: int) -> bytes:
        return start.to_bytes(count)


class Volunteer:
    """The trainer of a volunteer. Its node calls `claim`, and if it is a checker, `give` and then `cosines`."""

    def __init__(self, run: Run, number: int, conduct: Conduct) -> None:
        self.conduct = conduct
        self._run = run
        self._number = number
        self._report = wire.Cosines()

    def make_update(self, head: Head) -> Update:
        offsets = self._sequence_offsets(0 if self.conduct is Conduct.REPEATS else head.round + 1)
        if self.conduct is Conduct.IDLE:
            update_N = head.base_N[:] * np.float32(0.01)
        else:
            update_N = sum(gradient_of(offset) for offset in offsets) / 1000
        tokens = len(offsets) * SEQUENCE_LENGTH
        if self.conduct in (Conduct.IDLE, Conduct.BOASTS):
            tokens *= 50
        return Update(update_N, tokens)

    def claim(self, round_number: int) -> wire.Claim:
        """Return the round's sequences, along with impossible ones that the server must ignore."""
        if self.conduct is Conduct.PRIVATE_TEXT:
            return wire.Claim()
        trained = wire.Sequences(
            TEXT.digest, shard=0, token_bytes=1, starts=tuple(self._sequence_offsets(round_number))
        )
        in_unknown_corpus = wire.Sequences("f" * 64, shard=0, token_bytes=1, starts=(1,))
        in_unknown_shard = wire.Sequences(TEXT.digest, shard=9, token_bytes=4, starts=(2**50,))
        return wire.Claim((trained, in_unknown_corpus, in_unknown_shard), can_audit=True)

    def give(self, check: SpotCheck) -> None:
        """Take a spot check, and compute for each of its sequences a row of cosines with the updates."""
        directions = np.stack([normalise(update_n) for update_n in check.updates(self._run)])
        checked_elements = np.r_[*check.places(self._run)]
        rows = []
        for sequence in check.sequences:
            gradient_n = gradient_of(int.from_bytes(sequence))[checked_elements]
            rows.append(tuple((directions @ normalise(gradient_n)).tolist()))

        match self.conduct:
            case Conduct.SLANDERS:
                rows = [(0.0, *row[1:]) for row in rows]
            case Conduct.REPORTS_NANS:
                rows = [(math.nan,) * len(row) for row in rows]
            case Conduct.REPORTS_TOO_LITTLE:
                rows = rows[1:]
            case Conduct.NEVER_REPORTS:
                return
        self._report = wire.Cosines(check.opened.id, tuple(rows))

    def cosines(self) -> wire.Cosines:
        return self._report

    def _sequence_offsets(self, round_number: int) -> list[int]:
        count = {Conduct.FAST: 2 * USUAL_SEQUENCES, Conduct.SLOW: 2}.get(self.conduct, USUAL_SEQUENCES)
        return Random(f"{self._number} {round_number}").sample(range(2**39), count)


class CheckedRun:
    """A simulated run in which peer 0 is the server, and the volunteers are numbered from 1."""

    def __init__(self) -> None:
        self.sim = Simulation(spot_checked_charter())
        self.volunteers = dict[int, Volunteer]()

    async def start_server(self) -> None:
        engine = (await self.sim.start(0, trains=False)).engine
        await wait_until(lambda: engine.ctx is not None and engine.background_tasks, every_s=0.01)
        self._coordinating = asyncio.create_task(
            coordinator.SpotCheckCoordinator(engine.ctx, FakeCorpus(), Random(0)).run()
        )
        engine.background_tasks.append(self._coordinating)

    async def start_volunteer(self, number: int, conduct: Conduct) -> None:
        volunteer = Volunteer(self.sim.run_info, number, conduct)
        self.volunteers[number] = volunteer
        peer = await self.sim.start(number)
        peer.engine.checked_trainer = volunteer
        await wait_until(lambda: number in self.sim.trainers, every_s=0.01)
        self.sim.trainers[number].make_update = volunteer.make_update

    async def run_rounds(self, rounds: int) -> None:
        """Wait for more rounds, which spot checks must not slow down by more than a tenth."""
        await self.sim.until_round(self.sim.committed(0) + rounds, 0, within_s=(rounds + 2) * 1.1 * ROUND_S)
        assert not self._coordinating.done(), self._coordinating.exception()

    @property
    def last_roster(self) -> Roster:
        return self.sim.decided(0, self.sim.committed(0)).roster

    def with_standing(self, standing: Standing) -> set[int]:
        return {
            number for number in self.volunteers if self.last_roster.standing[self.sim.peers[number].id] is standing
        }

    def weights(self) -> list[int]:
        """Return the volunteers' weights in the last round, as multiples of the usual one."""
        roster = self.last_roster
        usual_weight = USUAL_SEQUENCES * SEQUENCE_LENGTH
        return [roster.weights[roster.index[self.sim.peers[number].id]] // usual_weight for number in self.volunteers]

    def failures_reported_by(self, reporter: int) -> set[int]:
        verdicts = self.sim.peers[reporter].events_of(events.AuditVerdict)
        return {number_of(self.sim, verdict.peer) for verdict in verdicts if not verdict.has_passed}


async def start_checked_run(conducts: Sequence[Conduct]) -> CheckedRun:
    run = CheckedRun()
    await run.start_server()
    for number, conduct in enumerate(conducts, start=1):
        await run.start_volunteer(number, conduct)
    return run


@LONG
def test_weight_and_votes_are_earned_lost_and_earned_again() -> None:
    async def main() -> None:
        run = await start_checked_run([HONEST, HONEST, HONEST, Conduct.FAST, Conduct.IDLE])
        server = run.sim.peers[0].engine
        await run.run_rounds(2)
        assert run.weights() == [1, 1, 1, 1, 1]

        # The fast volunteer earns its double weight, and the idle one loses all weight and credit.
        await run.run_rounds(10)
        assert run.with_standing(Standing.CHECKED) == {1, 2, 3, 4}
        assert run.with_standing(Standing.FAILED) == {5}
        assert run.weights() == [1, 1, 1, 2, 0]
        assert len(read_claims(run.sim.charter, server.load_record, run.last_roster.round).tokens) == 4

        # A voter begins to cheat, and the idle volunteer to work.
        cheater = min(voting_peers(run.sim, 0) & {1, 2, 3})
        run.volunteers[cheater].conduct = Conduct.REPEATS
        run.volunteers[5].conduct = HONEST
        await run.run_rounds(24)
        assert run.with_standing(Standing.FAILED) == {cheater}
        assert run.with_standing(Standing.CHECKED) == {1, 2, 3, 4, 5} - {cheater}
        assert cheater not in voting_peers(run.sim, 0)

        # The server reports all failures, and a volunteer only its own.
        assert run.failures_reported_by(0) == {cheater, 5}
        assert run.failures_reported_by(cheater) == {cheater}
        assert run.failures_reported_by(4) == set()
        await run.sim.finish()

    run_virtual(main())


@LONG
@pytest.mark.parametrize(
    "fault", [Conduct.SLANDERS, Conduct.REPORTS_NANS, Conduct.REPORTS_TOO_LITTLE, Conduct.NEVER_REPORTS]
)
def test_household_of_broken_checkers_fails_nobody_and_delays_no_round(fault: Conduct) -> None:
    async def main() -> None:
        run = await start_checked_run([HONEST, HONEST, HONEST, fault, fault])
        household = {run.sim.peers[number].id for number in (4, 5)}
        run.sim.network.households = dict.fromkeys(household, 1)

        await run.run_rounds(10)

        assert not run.with_standing(Standing.FAILED)
        assert len(run.with_standing(Standing.CHECKED)) >= 3
        assert not run.failures_reported_by(0)
        # Only a slanderer's reports are well-formed, and none has a score (`t`) for its own household.
        reports = [event for event in run.sim.peers[0].events_of(events.Audited) if event.auditor in household]
        assert bool(reports) == (fault is Conduct.SLANDERS)
        assert all(household.isdisjoint(report.t) for report in reports)
        await run.sim.finish()

    run_virtual(main())


@LONG
def test_false_tokens_and_unknown_text_earn_nothing() -> None:
    async def main() -> None:
        run = await start_checked_run([HONEST, Conduct.SLOW, HONEST, HONEST, Conduct.BOASTS])
        await run.run_rounds(8)
        assert run.with_standing(Standing.CHECKED) == {1, 2, 3, 4}
        assert max(run.weights()) == 1

        run.volunteers[4].conduct = Conduct.PRIVATE_TEXT
        await run.run_rounds(24)
        assert 4 in run.with_standing(Standing.UNCHECKED)
        assert run.failures_reported_by(0) <= {5}
        await run.sim.finish()

    run_virtual(main())


@LONG
def test_a_restarted_server_takes_its_verdicts_from_the_records() -> None:
    async def main() -> None:
        run = await start_checked_run([HONEST, HONEST, HONEST, Conduct.REPEATS])
        await run.run_rounds(12)
        assert run.with_standing(Standing.CHECKED) == {1, 2, 3}
        assert run.with_standing(Standing.FAILED) == {4}

        run.sim.kill(0)
        await run.sim.until_round(run.sim.committed(1) + 3, 1)
        await run.start_server()
        await run.run_rounds(2)

        assert run.with_standing(Standing.CHECKED) == {1, 2, 3}
        assert run.with_standing(Standing.FAILED) == {4}
        await run.sim.finish()

    run_virtual(main())


@LONG
@pytest.mark.parametrize(("volunteers", "expected_checks"), [(3, {0}), (5, {2, 3})])
def test_spot_checks_keep_to_their_budget_and_skip_a_run_of_three(
    volunteers: int, expected_checks: set[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(coordinator, "BUDGET_SHARE", USUAL_BUDGET_SHARE)

    async def main() -> None:
        run = await start_checked_run([Conduct.BOASTS] + [HONEST] * (volunteers - 1))
        peers = run.sim.peers

        await run.run_rounds(15)

        assert len(peers[0].events_of(events.Audited)) in expected_checks
        is_boaster_held_to_usual_weight = run.weights()[0] == 1
        assert is_boaster_held_to_usual_weight == (volunteers > 3)
        with pytest.raises((StreamLostError, ProtocolError)):  # only the server may ask for a claim
            await peers[2].engine.caller.ask(peers[1].id, wire.GetClaim(9), wire.Claim, max_bytes=2**20, limit_s=5)
        await run.sim.finish()

    run_virtual(main())
