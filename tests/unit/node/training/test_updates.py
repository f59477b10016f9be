"""Every inner step is in one place at most: the trainer, an offer, the residual, a mean, or an event about its loss.

Step i of the trainer here adds 1 to element i, so that a sum shows what was counted, and how often.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from types import SimpleNamespace
from typing import Any, Literal
from unittest.mock import patch

import msgspec
import numpy as np
import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.records import Decided
from swarm.chain.run import Run
from swarm.charter.manifest import Training
from swarm.net import wire
from swarm.node.training.interface import Update
from swarm.node.training.round_length import StepBudget
from swarm.node.training.update_states import (
    DISK_FULL,
    LEFT,
    MAX_MISSED,
    NOT_IN_ROSTER,
    NOT_READY,
    PARTITIONED,
    RESTARTED,
    SPENT,
    TOO_LARGE,
    TOO_OLD,
    UNKNOWN,
    max_missed_rounds,
)
from swarm.node.training.updates import UpdateTracker
from swarm.round.outcome import Offer
from swarm.storage.documents import DocumentStore, Rulebook
from swarm.storage.head import Head
from swarm.storage.memory_store import MemoryStore
from swarm.storage.residual import Residual
from swarm.vector.stored import int8_slot_bytes
from tests.simulation import make_charter, peer_identity
from tests.unit.chain.samples import initial_head
from tests.unit.vector.full_store import make_full_store

ME = peer_identity(0).peer_id
N = 600
BALLOT = wire.Ballot(0, 1, ME)


def whole(x_n: np.ndarray) -> list[int]:
    """Round a vector to whole steps, checking that only the int8 error of the residual is removed."""
    np.testing.assert_allclose(x_n, np.rint(x_n), atol=0.1)
    return np.rint(x_n).astype(int).tolist()


class Stepper:
    """Makes a step, or hands over its update, when a test says so."""

    def __init__(self) -> None:
        self.steps = 0
        self.asked: list[str] = []
        self._made_N = np.zeros(N, np.float32)
        self._coming: asyncio.Future[Update] | None = None
        self.factor = 1.0

    def step(self, count: int = 1) -> None:
        self._made_N[self.steps : self.steps + count] += self.factor
        self.steps += count

    def hand_over(self, step_s: float = 1.0) -> None:
        assert self._coming is not None
        made_N = self._made_N
        self._made_N = np.zeros(N, np.float32)
        self._coming.set_result(Update(made_N, 10 * int(np.count_nonzero(made_N)), 10.0, step_s))

    def begin(
        self, head: Head, seconds: float | None = None, *, keeps_steps: bool = False, is_fresh: bool = False
    ) -> "asyncio.Future[Update]":
        timed = "" if seconds is None else f" for {seconds:.0f} s"
        self.asked.append(f"begin {head.round}{timed}{' keeping' if keeps_steps else ''}{' fresh' if is_fresh else ''}")
        if not keeps_steps:
            self._made_N[:] = 0
        self._coming = asyncio.get_running_loop().create_future()
        return self._coming

    async def release(self) -> None:
        pass

    def keep_training(self) -> None:
        self.asked.append("go on")

    def finish(self) -> None:
        self.asked.append("finish")

    async def score(self, base_N: np.ndarray) -> float | None:
        return None


class Stage:
    """One peer's work, through rounds that are committed with its update or without it."""

    def __init__(
        self, late: Literal["carry", "drop"] = "carry", target_tokens: int = 0, carried_tokens: int = 0
    ) -> None:
        training = Training(late=late, target_tokens=target_tokens)
        self.run = Run(msgspec.structs.replace(make_charter(2, elements=N, chunk_elements=256), training=training))
        self._head = initial_head(self.run)
        self.trainer = Stepper()
        self.residual = Residual(self.run.fragments)
        self.late: list[events.UpdateLate] = []
        self.notes: list[str] = []
        self.work = UpdateTracker(
            Rulebook(self.run, DocumentStore(MemoryStore(), self._see)),
            ME,
            self.trainer,
            self.residual,
            self._see,
            carried_tokens,
        )

    def _see(self, event: events.AnyEvent) -> None:
        if isinstance(event, events.UpdateLate):
            self.late.append(event)
        elif isinstance(event, events.Note):
            self.notes.append(event.text)

    async def left_N(self) -> np.ndarray:
        return await self.residual.values(0)

    async def leave(self, left_N: np.ndarray) -> None:
        """Leaves a residual, as earlier rounds do."""
        await self.residual.keep(0, left_N.astype(np.float32))

    def head(self, round_number: int) -> Head:
        return Head(round_number, b"", self._head.voter_set, self._head.vectors, b"", self._head.rules)

    async def begin(self, after: int, last: Any = None) -> "asyncio.Task[Offer]":
        self.work.begin_round(self.head(after), last)
        task = asyncio.create_task(self.work.next_offer(self.head(after)))
        await asyncio.sleep(0.1)
        return task

    async def offer(self, after: int, steps: int) -> Offer:
        """Make an update of `steps` steps that is ready in time."""
        coming = await self.begin(after)
        self.trainer.step(steps)
        self.trainer.hand_over()
        return await coming

    def decided(
        self, round_number: int, *, with_me: bool, is_rejected: bool = False, ballot: Any = BALLOT, counted: int = 0
    ) -> Any:
        """A committed round that counted one participant: 0 is this peer, 1 is in its region, and 2 is in another."""
        participants = tuple(SimpleNamespace(contributes=True, region=region) for region in ("eu", "eu", "asia"))
        roster = SimpleNamespace(
            index={ME: 0} if with_me else {},
            ballot=ballot,
            round=round_number,
            participants=participants,
            is_contributor=lambda peer: with_me,
            contributors=lambda bitmap: {counted} if with_me else set(),
        )
        contributors = (b"\x01" if with_me else b"",) * self.run.grid.chunks
        value = SimpleNamespace(round=round_number, is_rejected=is_rejected, is_empty=False, contributors=contributors)
        averaged = {counted} if with_me else set()
        decided: Any = SimpleNamespace(value=value, roster=roster, averaged=averaged)
        decided.counted = set() if is_rejected else averaged
        decided.has_left_out = partial(Decided.has_left_out, decided)
        return decided

    async def miss(self, round_number: int, offer: Offer | None = None, tokens: int = 0) -> None:
        await self.work.end_round(round_number, offer, self.decided(round_number, with_me=False), None, tokens)

    @property
    def said(self) -> list[tuple[int, int, bool, str]]:
        return [(event.round, event.tokens, event.kept, event.reason) for event in self.late]


def play(scene: Callable[[], Awaitable[None]]) -> None:
    async def main() -> None:
        await scene()

    run_virtual(main())


def test_steps_that_missed_a_round_stay_with_the_trainer_and_are_requested_at_once() -> None:
    async def scene() -> None:
        stage = Stage()
        (await stage.begin(0)).cancel()
        stage.trainer.step(7)
        await stage.miss(1, tokens=70)
        assert stage.said == [(1, 70, True, NOT_READY)]
        coming = await stage.begin(1)
        assert stage.trainer.asked == ["begin 0 keeping", "begin 1 for 0 s keeping"]
        stage.trainer.hand_over()
        offer = await coming
        assert whole(offer.x_N[:7]) == [1] * 7
        assert offer.tokens == 70

    play(scene)


def test_an_update_that_comes_when_its_round_is_over_goes_into_the_next() -> None:
    async def scene() -> None:
        stage = Stage()
        (await stage.begin(0)).cancel()
        stage.trainer.step(3)
        await stage.miss(1, tokens=30)
        stage.trainer.hand_over()  # it crossed the notice of the commit
        coming = await stage.begin(1)
        stage.trainer.step(2)
        stage.trainer.hand_over()
        offer = await coming
        assert whole(offer.x_N[:6]) == [1, 1, 1, 1, 1, 0]
        assert offer.tokens == 50

    play(scene)


def test_an_update_outside_of_the_roster_is_whole_in_the_next_one() -> None:
    async def scene() -> None:
        stage = Stage()
        await stage.miss(1, await stage.offer(0, 4))
        assert stage.said == [(1, 40, True, NOT_IN_ROSTER)]
        assert stage.work.carried_tokens == 40
        offer = await stage.offer(1, 3)
        assert whole(offer.x_N[:8]) == [1] * 7 + [0]
        assert offer.tokens == 70
        offer.ballots.add(BALLOT)
        await stage.work.end_round(2, offer, stage.decided(2, with_me=True), None, 0)
        assert stage.work.carried_tokens == 0
        assert np.abs(await stage.left_N()).max() < 0.01, "what quantising has taken, and nothing more"

    play(scene)


def test_update_that_a_full_disk_cannot_store_is_dropped_and_reported() -> None:
    async def scene() -> None:
        stage = Stage()
        stage.residual._store = make_full_store(int8_slot_bytes(stage.run.grid))
        await stage.miss(1, await stage.offer(0, 4))
        assert stage.said == [(1, 40, False, DISK_FULL)]
        assert stage.work.carried_tokens == 0
        offer = await stage.offer(1, 3)
        assert whole(offer.x_N[:8]) == [0] * 4 + [1] * 3 + [0]
        assert offer.tokens == 30
        offer.ballots.add(BALLOT)
        await stage.work.end_round(2, offer, stage.decided(2, with_me=True), None, 0)
        assert stage.residual.is_empty
        assert "dropped: cannot write" in stage.notes[-1]

    play(scene)


def test_update_that_misses_three_rounds_is_dropped() -> None:
    async def scene() -> None:
        stage = Stage()
        for number in range(MAX_MISSED):
            (await stage.begin(number)).cancel()
            stage.trainer.step()
            await stage.miss(number + 1, tokens=10 * (number + 1))
        assert stage.said[-1] == (3, 30, False, TOO_OLD)
        await stage.begin(3)
        assert stage.trainer.asked[-1] == "begin 3"
        offers = Stage()
        for number in range(MAX_MISSED):
            await offers.miss(number + 1, await offers.offer(number, 1))
        assert offers.said[-1] == (3, 30, False, TOO_OLD)
        assert not (await offers.left_N()).any()

    play(scene)


@pytest.mark.parametrize(("counted", "left"), [(1, 0), (2, MAX_MISSED)])
def test_update_excluded_three_times_by_all_owners_is_dropped(counted: int, left: int) -> None:
    """Otherwise the updates of a peer that was broken for long would outweigh its good ones. A small region waits."""

    async def scene() -> None:
        stage = Stage()
        for number in range(1, MAX_MISSED + 1):
            offer = await stage.offer(number - 1, 1)
            offer.ballots.add(BALLOT)
            await stage.work.end_round(number, offer, stage.decided(number, with_me=True, counted=counted), None, 0)
        assert sum(whole(await stage.left_N())) == left
        assert stage.said == ([] if left else [(MAX_MISSED, 10, False, TOO_OLD)])

    play(scene)


def test_each_fragment_may_be_missed_three_times() -> None:
    charter = make_charter(1)
    apart = msgspec.structs.replace(charter, training=Training(fragments=4, waits=False))
    assert [max_missed_rounds(Run(made)) for made in (charter, apart)] == [MAX_MISSED, 4 * MAX_MISSED]


def test_charter_with_the_drop_rule_discards_late_updates() -> None:
    async def scene() -> None:
        stage = Stage("drop")
        (await stage.begin(0)).cancel()
        stage.trainer.step(7)
        await stage.miss(1, tokens=70)
        offer = await stage.offer(1, 2)
        assert stage.trainer.asked[-1] == "begin 1"
        assert offer.x_N.sum() == 2
        offer.ballots.add(BALLOT)
        await stage.miss(2, offer)
        assert stage.said == [(1, 70, False, NOT_READY), (2, 20, False, NOT_IN_ROSTER)]
        assert not (await stage.left_N()).any()

    play(scene)


def test_possibly_counted_update_is_dropped_but_later_steps_are_kept() -> None:
    async def scene() -> None:
        stage = Stage()
        (await stage.begin(0)).cancel()
        await stage.miss(1)
        offer = await stage.offer(1, 5)
        offer.ballots.add(BALLOT)
        assert stage.work.keep_training()
        assert not stage.work.keep_training()
        stage.trainer.step(4)
        await stage.work.end_round(2, offer, None, None, 40)
        assert stage.said[1:] == [(2, 50, False, UNKNOWN), (2, 40, True, PARTITIONED)]
        coming = await stage.begin(30)
        stage.trainer.hand_over()
        offer = await coming
        assert whole(offer.x_N[:10]) == [0] * 5 + [1] * 4 + [0]

    play(scene)


def test_steps_made_while_an_offer_was_pending_become_the_next_update() -> None:
    async def scene() -> None:
        stage = Stage()
        offer = await stage.offer(0, 5)
        offer.ballots.add(BALLOT)
        assert stage.work.keep_training()
        stage.trainer.step(4)
        stage.work.hurry()
        assert stage.trainer.asked[1:] == ["go on"], "the round has its update"
        await stage.work.end_round(1, offer, stage.decided(1, with_me=True), None, 40)
        assert stage.said == [(1, 40, True, PARTITIONED)]
        await stage.leave(np.zeros(N))
        coming = await stage.begin(1)
        stage.trainer.hand_over()
        assert whole((await coming).x_N[:10]) == [0] * 5 + [1] * 4 + [0]

    play(scene)


def test_after_a_rejected_round_the_trainer_begins_again() -> None:
    async def scene() -> None:
        stage = Stage()
        offer = await stage.offer(0, 5)
        offer.ballots.add(BALLOT)
        await stage.work.end_round(1, offer, stage.decided(1, with_me=True, is_rejected=True), None, 0)
        assert not (await stage.left_N()).any()
        await stage.begin(1)
        assert stage.trainer.asked[-1] == "begin 1"

    play(scene)


@pytest.mark.parametrize("value", [1e3, np.nan])
def test_oversized_update_is_dropped_and_resets_the_inner_optimizer(value: float) -> None:
    async def scene() -> None:
        stage = Stage()
        stage.trainer.factor = value
        await stage.miss(1, await stage.offer(0, 500))
        assert stage.said == [(1, 5000, False, TOO_LARGE)]
        assert not (await stage.left_N()).any()
        assert stage.work.carried_tokens == 0
        await stage.begin(1)
        assert stage.trainer.asked[-1].endswith("fresh")

    play(scene)


def test_a_spent_update_is_replaced_by_steps_that_were_not_in_it() -> None:
    async def scene() -> None:
        stage = Stage(carried_tokens=20)
        await stage.leave(np.eye(1, N, N - 1)[0])
        offer = await stage.offer(0, 5)
        assert offer.tokens == 70
        assert whole(offer.x_N[N - 1 :]) == [1]
        coming = asyncio.create_task(stage.work.replace_offer(stage.head(0), offer))
        await asyncio.sleep(0.1)
        stage.trainer.step(2)
        stage.trainer.hand_over()
        anew = await coming
        assert stage.said == [(1, 70, False, SPENT)]
        assert whole(anew.x_N[:8]) == [0] * 5 + [1] * 2 + [0]
        assert anew.tokens == 20
        assert anew.x_N.sum() == 2

    play(scene)


@pytest.mark.parametrize("is_spent", [False, True])
def test_update_counted_before_a_restart_is_not_offered_again(is_spent: bool) -> None:
    """The residual from disk was in that update; the steps since the restart were not."""

    async def scene() -> None:
        stage = Stage()
        await stage.leave(np.eye(1, N, N - 1)[0])
        offer = await stage.offer(0, 8)
        offer.ballots.add(wire.Ballot(0, 2, ME))
        offer.is_spent = is_spent
        await stage.work.end_round(1, offer, stage.decided(1, with_me=True), None, 0)
        (reported,) = stage.said
        assert reported == ((1, 80, False, RESTARTED) if is_spent else (1, 80, True, NOT_IN_ROSTER))
        assert sum(whole(await stage.left_N())) == (0 if is_spent else 8)
        assert whole(await stage.left_N())[N - 1] == 0

    play(scene)


def test_residual_counted_before_a_restart_is_cleared_even_without_a_new_update() -> None:
    async def scene() -> None:
        stage = Stage(carried_tokens=70)
        await stage.leave(np.full(N, 0.5))
        (await stage.begin(0)).cancel()
        await stage.work.end_round(1, None, stage.decided(1, with_me=True), None, 30)
        assert not (await stage.left_N()).any()
        assert stage.work.carried_tokens == 0
        assert stage.said == [(1, 30, True, NOT_READY)]

    play(scene)


def test_late_steps_continue_for_the_planned_round_length() -> None:
    async def scene() -> None:
        stage = Stage(target_tokens=1000)
        participants = [SimpleNamespace(tokens_per_s=50.0, contributes=True)]
        last: Any = SimpleNamespace(has_updates=True, index={}, participants=participants)
        (await stage.begin(1, last)).cancel()
        await asyncio.sleep(19.9)
        await stage.miss(2, tokens=70)
        began_s = asyncio.get_running_loop().time()
        coming = await stage.begin(2, last)
        await asyncio.sleep(4.9)
        stage.trainer.step(8)
        stage.trainer.hand_over(step_s=16.0)
        assert (await coming).tokens == 80
        assert asyncio.get_running_loop().time() - began_s == pytest.approx(20.0)
        assert stage.trainer.asked == ["begin 1 for 20 s keeping", "begin 2 for 20 s keeping"]

    play(scene)


def test_leaving_peer_reports_the_late_steps_that_are_lost() -> None:
    async def scene() -> None:
        stage = Stage()
        (await stage.begin(0)).cancel()
        stage.work.leave(1, 10)
        assert stage.said == [], "inner steps of the open round are no late update"
        await stage.miss(1, tokens=70)
        stage.work.leave(2, 75)
        assert stage.said[1:] == [(2, 75, False, LEFT)]

    play(scene)


def test_steps_that_repeat_a_spent_update_enter_no_later_round() -> None:
    async def scene() -> None:
        stage = Stage()
        stage.work.set_spent_round(1)
        (await stage.begin(0)).cancel()
        stage.trainer.step(2)
        await stage.miss(1, tokens=20)
        assert whole((await stage.offer(1, 1)).x_N[:3]) == [0, 0, 1]

    play(scene)


@pytest.mark.parametrize(("has_carried", "is_empty"), [(False, False), (True, True)])
def test_late_trainer_may_make_zero_steps_only_if_an_update_is_carried(has_carried: bool, is_empty: bool) -> None:
    """An update of no steps would be the third member of a secure sum, and hide nothing."""
    seconds = StepBudget(ME, lambda _: None).seconds(is_late=True, has_carried=has_carried)
    assert seconds is not None
    assert seconds < 0.01
    assert (seconds == 0) == is_empty


def test_hurry_only_affects_a_trainer_that_is_training() -> None:
    async def scene() -> None:
        stage = Stage()
        stage.work.hurry()
        assert stage.trainer.asked == []
        await stage.begin(0)
        stage.work.hurry()
        assert stage.trainer.asked == ["begin 0 keeping", "finish"]

    play(scene)


def test_a_slow_peer_scales_a_late_update_like_one_in_time() -> None:
    async def scene() -> None:
        stage = Stage()
        participants = [SimpleNamespace(tokens=tokens, tokens_per_s=1.0, contributes=True) for tokens in (10, 40)]
        participants.append(SimpleNamespace(tokens=90, tokens_per_s=1.0, contributes=False))
        (await stage.begin(0, SimpleNamespace(has_updates=True, index={ME: 0}, participants=participants))).cancel()
        stage.trainer.step(1)
        await stage.miss(1, tokens=10)
        stage.trainer.hand_over()
        assert whole((await stage.offer(1, 1)).x_N[:3]) == [2, 2, 0]

    with patch.object(Run, "update_scale", return_value=2.0) as update_scale:
        play(scene)
    update_scale.assert_called_once_with(10, 40)
