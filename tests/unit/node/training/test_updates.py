"""What becomes of a peer's inner steps when a round goes by without them. No step may ever be counted twice.

`UpdateTracker` turns the trainer's update into an *offer* for a round. Steps that miss their round are *late*, and are
either *carried* into the next one or dropped, which an event reports. Carried steps wait in the trainer, or in the
*residual*, a vector that is added to the next offer. An offer is *spent* if a round may already have counted it.

Step i of the trainer here adds 1 to element i of the update, so that a vector shows which steps it holds. Each step
stands for 10 tokens.
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any, Literal, NamedTuple
from unittest.mock import patch

import numpy as np
import pytest
from msgspec.structs import replace

from swarm import events
from swarm.chain.records import Decided
from swarm.chain.run import Run
from swarm.charter.manifest import SecureSum, Training
from swarm.clock import monotonic_s
from swarm.net import wire
from swarm.node.training.interface import Update
from swarm.node.training.round_length import StepBudget
from swarm.node.training.update_states import (
    DISK_FULL,
    GROUP_FAILED,
    LEFT,
    LEFT_OUT,
    MAX_MISSED,
    NOT_IN_ROSTER,
    NOT_READY,
    PARTITIONED,
    RESTARTED,
    SPENT,
    TOO_FEW_STEPS,
    TOO_LARGE,
    TOO_OLD,
    UNKNOWN,
    max_missed_rounds,
)
from swarm.node.training.updates import UpdateTracker
from swarm.round.outcome import Offer
from swarm.storage.documents import DocumentStore
from swarm.storage.head import Head
from swarm.storage.residual import Residual
from swarm.storage.rulebook import Rulebook
from swarm.vector.stored import int8_slot_bytes
from tests.async_tests import in_virtual_time
from tests.legacy_charters import legacy_charter
from tests.simulation import peer_identity
from tests.unit.chain.samples import initial_head
from tests.unit.vector.full_store import make_full_store

ME = peer_identity(0).peer_id
ELEMENTS = 600
TOKENS_PER_STEP = 10
OLD_STEP = ELEMENTS - 1
"""A step that some tests put into the residual, as if from an earlier round."""
COMMITTED_BALLOT = wire.Ballot(attempt=1, leader=ME)
"""The attempt in which each round here is committed."""
# The indices of the three participants in a roster.
MY_INDEX = 0
SAME_REGION_INDEX = 1
OTHER_REGION_INDEX = 2


class LateReport(NamedTuple):
    """The fields of an `UpdateLate` event."""

    round: int
    tokens: int
    is_carried: bool
    reason: str


def carried(reason: str, *, round_number: int, tokens: int) -> LateReport:
    return LateReport(round_number, tokens, is_carried=True, reason=reason)


def dropped(reason: str, *, round_number: int, tokens: int) -> LateReport:
    return LateReport(round_number, tokens, is_carried=False, reason=reason)


def steps_in(vector_N: np.ndarray) -> list[int]:
    """Return the steps in a vector, each as often as it is counted. The residual's int8 rounding is ignored."""
    counts_N = np.rint(vector_N).astype(int)
    np.testing.assert_allclose(vector_N, counts_N, atol=0.1)
    return np.repeat(np.arange(ELEMENTS), counts_N).tolist()


class FakeTrainer:
    """A trainer that makes steps and hands over its update when the test says so, and logs the node's commands."""

    def __init__(self) -> None:
        self.commands: list[str] = []
        self.step_size = 1.0
        self._next_step = 0
        self._update_N = np.zeros(ELEMENTS, np.float32)
        self._pending_update: asyncio.Future[Update] | None = None

    def make_steps(self, count: int) -> None:
        self._update_N[self._next_step : self._next_step + count] += self.step_size
        self._next_step += count

    def hand_over(self, step_s: float = 1.0) -> None:
        assert self._pending_update is not None
        steps = int(np.count_nonzero(self._update_N))
        update = Update(self._update_N, TOKENS_PER_STEP * steps, tokens_per_s=10.0, step_s=step_s, fragment_steps=steps)
        self._pending_update.set_result(update)
        self._update_N = np.zeros(ELEMENTS, np.float32)

    def begin(
        self, head: Head, seconds: float | None = None, *, keeps_steps: bool = False, is_fresh: bool = False
    ) -> asyncio.Future[Update]:
        command = f"begin round {head.round + 1}"
        if seconds is not None:
            command += f" for {seconds:.0f} s"
        if keeps_steps:
            command += ", keeping steps"
        if is_fresh:
            command += ", with a fresh optimizer"
        self.commands.append(command)

        if not keeps_steps:
            self._update_N[:] = 0
        self._pending_update = asyncio.get_running_loop().create_future()
        return self._pending_update

    def keep_training(self) -> None:
        self.commands.append("keep training")

    def finish(self) -> None:
        self.commands.append("finish")

    async def release(self) -> None:
        pass

    async def score(self, base_N: np.ndarray) -> float | None:
        return None


def make_record(run: Run, round_number: int, *, counted_index: int | None, is_rejected: bool = False) -> Any:
    """Return a stand-in for a round's commit record.

    Args:
        counted_index: The only participant whose update was averaged, or None if this peer is not even in the roster.
    """
    is_in_roster = counted_index is not None
    averaged = {counted_index} if is_in_roster else set()
    roster = SimpleNamespace(
        index={ME: MY_INDEX} if is_in_roster else {},
        ballot=COMMITTED_BALLOT,
        round=round_number,
        participants=tuple(SimpleNamespace(contributes=True, region=region) for region in ("eu", "eu", "asia")),
        is_contributor=lambda peer: is_in_roster,
        is_surplus=lambda peer: False,
        contributors=lambda bitmap: averaged,
    )
    bitmaps = (b"\x01" if is_in_roster else b"",) * run.grid.chunks
    value = SimpleNamespace(round=round_number, is_rejected=is_rejected, is_empty=False, contributors=bitmaps)
    record = SimpleNamespace(value=value, roster=roster, averaged=averaged, counted=set() if is_rejected else averaged)
    record.has_left_out = partial(Decided.has_left_out, record)
    return record


def make_last_roster(participants: Sequence[SimpleNamespace], *, includes_me: bool) -> Any:
    """Return a stand-in for the previous round's roster, from which the next round is planned."""
    return SimpleNamespace(has_updates=True, index={ME: MY_INDEX} if includes_me else {}, participants=participants)


class Peer:
    """An `UpdateTracker` with a fake trainer, which a test takes through rounds."""

    def __init__(
        self,
        *,
        late: Literal["carry", "drop"] = "carry",
        target_tokens: int = 0,
        carried_tokens: int = 0,
        masks_in_groups: bool = False,
    ) -> None:
        charter = legacy_charter(2, elements=ELEMENTS, chunk_elements=256)
        if masks_in_groups:
            charter = replace(charter, aggregation=SecureSum(block_elements=64, group_size=16))
        self.run = Run(replace(charter, training=Training(late=late, target_tokens=target_tokens)))
        self.trainer = FakeTrainer()
        self.residual = Residual(self.run.fragments)
        self.late_reports: list[LateReport] = []
        self.notes: list[str] = []
        self._initial_head = initial_head(self.run)
        rulebook = Rulebook(self.run, DocumentStore(self.run.rules, sink=self._on_event))
        self.tracker = UpdateTracker(rulebook, ME, self.trainer, self.residual, self._on_event, carried_tokens)

    def head_before(self, round_number: int) -> Head:
        initial = self._initial_head
        return Head(round_number - 1, b"", initial.voter_set, initial.vectors, b"", initial.rules)

    async def read_residual(self) -> np.ndarray:
        return await self.residual.values(0)

    async def set_residual(self, residual_N: np.ndarray) -> None:
        await self.residual.keep(0, residual_N.astype(np.float32))

    async def put_old_step_into_residual(self) -> None:
        residual_N = np.zeros(ELEMENTS)
        residual_N[OLD_STEP] = 1
        await self.set_residual(residual_N)

    async def begin_round(self, round_number: int, last_roster: Any = None) -> asyncio.Task[Offer]:
        """Begin a round, and return the task that waits for its offer."""
        self.tracker.begin_round(self.head_before(round_number), last_roster)
        pending_offer = asyncio.create_task(self.tracker.next_offer(self.head_before(round_number)))
        await asyncio.sleep(0.1)
        return pending_offer

    async def train_in_time(self, round_number: int, *, steps: int) -> Offer:
        """Begin a round, make steps and hand them over, and return the offer."""
        pending_offer = await self.begin_round(round_number)
        self.trainer.make_steps(steps)
        self.trainer.hand_over()
        return await pending_offer

    async def train_too_slowly(self, round_number: int, *, steps: int, last_roster: Any = None) -> None:
        """Begin a round and make steps, but stop waiting for the offer, as when the others do not wait any longer."""
        pending_offer = await self.begin_round(round_number, last_roster)
        pending_offer.cancel()
        self.trainer.make_steps(steps)

    async def end_round(self, round_number: int, offer: Offer | None, record: Any, *, trainers_tokens: int = 0) -> None:
        """End a round. `trainers_tokens` are those of the steps that the trainer has not handed over."""
        await self.tracker.end_round(round_number, offer, record, reduction=None, step_tokens=trainers_tokens)

    async def miss_round(self, round_number: int, offer: Offer | None = None, *, trainers_tokens: int = 0) -> None:
        """End a round that was committed without this peer."""
        record = make_record(self.run, round_number, counted_index=None)
        await self.end_round(round_number, offer, record, trainers_tokens=trainers_tokens)

    async def take_part(
        self,
        round_number: int,
        offer: Offer,
        *,
        counted_index: int = MY_INDEX,
        is_rejected: bool = False,
        trainers_tokens: int = 0,
    ) -> None:
        """End a round in whose committed attempt this peer has sent `offer`."""
        offer.ballots.add(COMMITTED_BALLOT)
        record = make_record(self.run, round_number, counted_index=counted_index, is_rejected=is_rejected)
        await self.end_round(round_number, offer, record, trainers_tokens=trainers_tokens)

    def _on_event(self, event: events.AnyEvent) -> None:
        if isinstance(event, events.UpdateLate):
            self.late_reports.append(LateReport(event.round, event.tokens, event.kept, event.reason))
        elif isinstance(event, events.Note):
            self.notes.append(event.text)


@in_virtual_time
async def test_steps_that_missed_a_round_stay_with_the_trainer_and_are_requested_at_once() -> None:
    peer = Peer()
    await peer.train_too_slowly(1, steps=7)
    await peer.miss_round(1, trainers_tokens=70)
    assert peer.late_reports == [carried(NOT_READY, round_number=1, tokens=70)]

    pending_offer = await peer.begin_round(2)
    assert peer.trainer.commands == ["begin round 1, keeping steps", "begin round 2 for 0 s, keeping steps"]
    peer.trainer.hand_over()
    offer = await pending_offer

    assert steps_in(offer.x_N) == list(range(7))
    assert offer.tokens == 70


@in_virtual_time
async def test_an_update_that_comes_when_its_round_is_over_goes_into_the_next() -> None:
    peer = Peer()
    await peer.train_too_slowly(1, steps=3)
    await peer.miss_round(1, trainers_tokens=30)
    peer.trainer.hand_over()  # The trainer has not heard yet that the round is over.

    offer = await peer.train_in_time(2, steps=2)

    assert steps_in(offer.x_N) == list(range(3 + 2))
    assert offer.tokens == 50


@in_virtual_time
async def test_an_update_outside_of_the_roster_is_whole_in_the_next_one() -> None:
    peer = Peer()
    first_offer = await peer.train_in_time(1, steps=4)
    await peer.miss_round(1, first_offer)
    assert peer.late_reports == [carried(NOT_IN_ROSTER, round_number=1, tokens=40)]
    assert peer.tracker.carried_tokens == 40

    second_offer = await peer.train_in_time(2, steps=3)
    assert steps_in(second_offer.x_N) == list(range(4 + 3))
    assert second_offer.tokens == 70

    await peer.take_part(2, second_offer)
    assert peer.tracker.carried_tokens == 0
    assert np.abs(await peer.read_residual()).max() < 0.01, "only the error of quantisation is left"


@in_virtual_time
async def test_update_that_a_full_disk_cannot_store_is_dropped_and_reported() -> None:
    peer = Peer()
    peer.residual._store = make_full_store(int8_slot_bytes(peer.run.grid))

    first_offer = await peer.train_in_time(1, steps=4)
    await peer.miss_round(1, first_offer)
    assert peer.late_reports == [dropped(DISK_FULL, round_number=1, tokens=40)]
    assert peer.tracker.carried_tokens == 0

    second_offer = await peer.train_in_time(2, steps=3)
    assert steps_in(second_offer.x_N) == [4, 5, 6]
    assert second_offer.tokens == 30

    # The error of quantisation cannot be stored either.
    await peer.take_part(2, second_offer)
    assert peer.residual.is_empty
    assert "dropped: cannot write" in peer.notes[-1]


@in_virtual_time
async def test_steps_that_miss_three_rounds_in_the_trainer_are_dropped() -> None:
    peer = Peer()

    for round_number in range(1, MAX_MISSED + 1):
        await peer.train_too_slowly(round_number, steps=1)
        await peer.miss_round(round_number, trainers_tokens=round_number * TOKENS_PER_STEP)

    assert peer.late_reports[-1] == dropped(TOO_OLD, round_number=3, tokens=30)
    await peer.begin_round(4)
    assert peer.trainer.commands[-1] == "begin round 4"


@in_virtual_time
async def test_offers_that_miss_three_rounds_are_dropped() -> None:
    peer = Peer()

    for round_number in range(1, MAX_MISSED + 1):
        offer = await peer.train_in_time(round_number, steps=1)
        await peer.miss_round(round_number, offer)

    assert peer.late_reports[-1] == dropped(TOO_OLD, round_number=3, tokens=30)
    assert not np.any(await peer.read_residual())


@in_virtual_time
async def test_update_excluded_three_times_by_all_owners_is_dropped() -> None:
    """Otherwise the updates of a peer that was broken for long would outweigh its good ones."""
    peer = Peer()

    for round_number in range(1, MAX_MISSED + 1):
        offer = await peer.train_in_time(round_number, steps=1)
        await peer.take_part(round_number, offer, counted_index=SAME_REGION_INDEX)

    assert steps_in(await peer.read_residual()) == []
    assert peer.late_reports == [dropped(TOO_OLD, round_number=MAX_MISSED, tokens=10)]


@in_virtual_time
async def test_update_is_kept_while_its_whole_region_is_left_out() -> None:
    """A region with too few members has to wait, which is not the fault of its peers."""
    peer = Peer()

    for round_number in range(1, MAX_MISSED + 1):
        offer = await peer.train_in_time(round_number, steps=1)
        await peer.take_part(round_number, offer, counted_index=OTHER_REGION_INDEX)

    assert steps_in(await peer.read_residual()) == list(range(MAX_MISSED))
    assert peer.late_reports == []


def test_each_fragment_may_be_missed_three_times() -> None:
    charter = legacy_charter(1)
    with_four_fragments = replace(charter, training=Training(fragments=4, waits=False))

    assert max_missed_rounds(Run(charter)) == MAX_MISSED
    assert max_missed_rounds(Run(with_four_fragments)) == 4 * MAX_MISSED


@in_virtual_time
async def test_charter_with_the_drop_rule_discards_late_updates() -> None:
    peer = Peer(late="drop")
    await peer.train_too_slowly(1, steps=7)
    await peer.miss_round(1, trainers_tokens=70)

    offer = await peer.train_in_time(2, steps=2)
    assert peer.trainer.commands[-1] == "begin round 2"
    assert steps_in(offer.x_N) == [7, 8]
    assert offer.x_N.sum() == 2

    offer.ballots.add(COMMITTED_BALLOT)
    await peer.miss_round(2, offer)
    assert peer.late_reports == [
        dropped(NOT_READY, round_number=1, tokens=70),
        dropped(NOT_IN_ROSTER, round_number=2, tokens=20),
    ]
    assert not np.any(await peer.read_residual())


@in_virtual_time
async def test_possibly_counted_update_is_dropped_but_later_steps_are_kept() -> None:
    peer = Peer()
    await peer.train_too_slowly(1, steps=0)
    await peer.miss_round(1)
    offer = await peer.train_in_time(2, steps=5)
    offer.ballots.add(COMMITTED_BALLOT)

    # The peer is cut off after sending its offer, and keeps training. It never gets the round's record.
    assert peer.tracker.keep_training()
    assert not peer.tracker.keep_training(), "the trainer is told only once"
    peer.trainer.make_steps(4)
    await peer.end_round(2, offer, record=None, trainers_tokens=40)
    assert peer.late_reports[1:] == [
        dropped(UNKNOWN, round_number=2, tokens=50),
        carried(PARTITIONED, round_number=2, tokens=40),
    ]

    much_later_offer = await peer.train_in_time(31, steps=0)
    assert steps_in(much_later_offer.x_N) == [5, 6, 7, 8]


@in_virtual_time
async def test_steps_made_while_an_offer_was_pending_become_the_next_update() -> None:
    peer = Peer()
    offer = await peer.train_in_time(1, steps=5)
    offer.ballots.add(COMMITTED_BALLOT)
    assert peer.tracker.keep_training()
    peer.trainer.make_steps(4)

    peer.tracker.hurry()
    assert peer.trainer.commands[1:] == ["keep training"], "the round has its update, so the trainer need not finish"
    await peer.take_part(1, offer, trainers_tokens=40)
    assert peer.late_reports == [carried(PARTITIONED, round_number=1, tokens=40)]

    await peer.set_residual(np.zeros(ELEMENTS))
    next_offer = await peer.train_in_time(2, steps=0)
    assert steps_in(next_offer.x_N) == [5, 6, 7, 8]


@in_virtual_time
async def test_after_a_rejected_round_the_trainer_begins_again() -> None:
    peer = Peer()
    offer = await peer.train_in_time(1, steps=5)

    await peer.take_part(1, offer, is_rejected=True)

    assert not np.any(await peer.read_residual())
    await peer.begin_round(2)
    assert peer.trainer.commands[-1] == "begin round 2"


@pytest.mark.parametrize("step_size", [1e3, np.nan])
@in_virtual_time
async def test_oversized_update_is_dropped_and_resets_the_inner_optimizer(step_size: float) -> None:
    peer = Peer()
    peer.trainer.step_size = step_size
    offer = await peer.train_in_time(1, steps=500)

    await peer.miss_round(1, offer)

    assert peer.late_reports == [dropped(TOO_LARGE, round_number=1, tokens=5000)]
    assert not np.any(await peer.read_residual())
    assert peer.tracker.carried_tokens == 0
    await peer.begin_round(2)
    assert peer.trainer.commands[-1].endswith("with a fresh optimizer")


@in_virtual_time
async def test_a_spent_update_is_replaced_by_steps_that_were_not_in_it() -> None:
    peer = Peer(carried_tokens=20)
    await peer.put_old_step_into_residual()
    spent_offer = await peer.train_in_time(1, steps=5)
    assert steps_in(spent_offer.x_N) == [0, 1, 2, 3, 4, OLD_STEP]
    assert spent_offer.tokens == 20 + 50

    pending_offer = asyncio.create_task(peer.tracker.replace_offer(peer.head_before(1), spent_offer))
    await asyncio.sleep(0.1)
    peer.trainer.make_steps(2)
    peer.trainer.hand_over()
    new_offer = await pending_offer

    assert peer.late_reports == [dropped(SPENT, round_number=1, tokens=70)]
    assert steps_in(new_offer.x_N) == [5, 6]
    assert new_offer.x_N.sum() == 2
    assert new_offer.tokens == 20


@pytest.mark.parametrize(
    ("is_spent", "report", "carried_steps"),
    [
        (False, carried(NOT_IN_ROSTER, round_number=1, tokens=80), list(range(8))),
        (True, dropped(RESTARTED, round_number=1, tokens=80), []),
    ],
)
@in_virtual_time
async def test_update_counted_before_a_restart_is_not_offered_again(
    is_spent: bool, report: LateReport, carried_steps: list[int]
) -> None:
    """The round commits an attempt from before the restart, which had the old step but not the eight new ones."""
    peer = Peer()
    await peer.put_old_step_into_residual()
    offer = await peer.train_in_time(1, steps=8)
    offer.ballots.add(replace(COMMITTED_BALLOT, attempt=2))
    offer.is_spent = is_spent

    await peer.end_round(1, offer, make_record(peer.run, 1, counted_index=MY_INDEX))

    assert peer.late_reports == [report]
    assert steps_in(await peer.read_residual()) == carried_steps


@in_virtual_time
async def test_residual_counted_before_a_restart_is_cleared_even_without_a_new_update() -> None:
    peer = Peer(carried_tokens=70)
    await peer.set_residual(np.full(ELEMENTS, 0.5))
    await peer.train_too_slowly(1, steps=0)

    await peer.end_round(1, offer=None, record=make_record(peer.run, 1, counted_index=MY_INDEX), trainers_tokens=30)

    assert not np.any(await peer.read_residual())
    assert peer.tracker.carried_tokens == 0
    assert peer.late_reports == [carried(NOT_READY, round_number=1, tokens=30)]


@in_virtual_time
async def test_late_steps_continue_for_the_planned_round_length() -> None:
    """At 50 tokens a second, a target of 1,000 tokens makes rounds of 20 s. `begin_round` itself takes 0.1 s."""
    peer = Peer(target_tokens=1000)
    last_roster = make_last_roster([SimpleNamespace(tokens_per_s=50.0, contributes=True)], includes_me=False)
    await peer.train_too_slowly(2, steps=0, last_roster=last_roster)
    await asyncio.sleep(19.9)
    await peer.miss_round(2, trainers_tokens=70)

    # The trainer hands over after 5 s, because another step of 16 s would not fit.
    began_s = monotonic_s()
    pending_offer = await peer.begin_round(3, last_roster)
    await asyncio.sleep(4.9)
    peer.trainer.make_steps(8)
    peer.trainer.hand_over(step_s=16.0)
    offer = await pending_offer

    assert offer.tokens == 80
    assert monotonic_s() - began_s == pytest.approx(20.0)
    assert peer.trainer.commands == ["begin round 2 for 20 s, keeping steps", "begin round 3 for 20 s, keeping steps"]


@in_virtual_time
async def test_leaving_peer_reports_the_late_steps_that_are_lost() -> None:
    peer = Peer()
    await peer.train_too_slowly(1, steps=0)

    peer.tracker.leave(round_number=1, step_tokens=10)
    assert peer.late_reports == [], "steps of a round that is still open are not late"

    await peer.miss_round(1, trainers_tokens=70)
    peer.tracker.leave(round_number=2, step_tokens=75)
    assert peer.late_reports[1:] == [dropped(LEFT, round_number=2, tokens=75)]


@in_virtual_time
async def test_steps_that_repeat_a_spent_update_enter_no_later_round() -> None:
    peer = Peer()
    peer.tracker.set_spent_round(1)
    await peer.train_too_slowly(1, steps=2)
    await peer.miss_round(1, trainers_tokens=20)

    offer = await peer.train_in_time(2, steps=1)

    assert steps_in(offer.x_N) == [2]


def test_late_trainer_may_make_zero_steps_only_if_an_update_is_carried() -> None:
    """An update of no steps would be the third member of a secure sum, and hide nothing."""
    with_carried_update_s = StepBudget(ME, lambda event: None).seconds(is_late=True, has_carried=True)
    without_one_s = StepBudget(ME, lambda event: None).seconds(is_late=True, has_carried=False)

    assert with_carried_update_s == 0
    assert without_one_s is not None
    assert 0 < without_one_s < 0.01, "any time above zero makes the trainer take one step"


@in_virtual_time
async def test_hurry_only_affects_a_trainer_that_is_training() -> None:
    peer = Peer()

    peer.tracker.hurry()
    assert peer.trainer.commands == []

    await peer.begin_round(1)
    peer.tracker.hurry()
    assert peer.trainer.commands == ["begin round 1, keeping steps", "finish"]


@in_virtual_time
async def test_a_slow_peer_scales_a_late_update_like_one_in_time() -> None:
    """The scale follows from this peer's tokens and those of the fastest contributor in the last round."""
    me = SimpleNamespace(tokens=10, tokens_per_s=1.0, contributes=True, member="a")
    fastest_contributor = SimpleNamespace(tokens=40, tokens_per_s=1.0, contributes=True, member="b")
    non_contributor = SimpleNamespace(tokens=90, tokens_per_s=1.0, contributes=False)
    last_roster = make_last_roster([me, fastest_contributor, non_contributor], includes_me=True)

    with patch.object(Run, "update_scale", return_value=2.0) as update_scale:
        peer = Peer()
        await peer.train_too_slowly(1, steps=1, last_roster=last_roster)
        await peer.miss_round(1, trainers_tokens=10)
        peer.trainer.hand_over()
        offer = await peer.train_in_time(2, steps=1)

    assert steps_in(offer.x_N) == [0, 0, 1, 1], "both the late step and the new one are doubled"
    update_scale.assert_called_once_with(me.tokens, fastest_contributor.tokens)


# --- secure sums in groups, for which the charter plans ten steps -----------------------------------------------------


@in_virtual_time
async def test_a_short_update_is_marked_and_counts_later() -> None:
    peer = Peer(masks_in_groups=True)
    short_offer = await peer.train_in_time(1, steps=4)
    await peer.miss_round(1, short_offer)

    assert short_offer.is_short
    assert peer.late_reports == [carried(TOO_FEW_STEPS, round_number=1, tokens=40)]
    assert peer.tracker.min_steps(2) == 1

    offer = await peer.train_in_time(2, steps=1)
    assert not offer.is_short
    assert steps_in(offer.x_N) == list(range(5))


@pytest.mark.parametrize("late", ["carry", "drop"])
@in_virtual_time
async def test_held_back_steps_never_grow_too_old(late: Literal["carry", "drop"]) -> None:
    peer = Peer(late=late, masks_in_groups=True)

    for round_number in range(1, MAX_MISSED + 2):
        await peer.train_too_slowly(round_number, steps=1)
        peer.tracker.note_held_back(round_number)
        await peer.miss_round(round_number, trainers_tokens=round_number * TOKENS_PER_STEP)
    offer = await peer.train_in_time(MAX_MISSED + 2, steps=1)

    assert {(report.reason, report.is_carried) for report in peer.late_reports} == {(TOO_FEW_STEPS, True)}
    assert steps_in(offer.x_N) == list(range(MAX_MISSED + 2))


@in_virtual_time
async def test_an_unspent_update_that_a_sum_lacks_is_credited_later() -> None:
    peer = Peer(masks_in_groups=True)
    first_offer = await peer.train_in_time(1, steps=10)

    await peer.take_part(1, first_offer, counted_index=OTHER_REGION_INDEX)
    offer = await peer.train_in_time(2, steps=2)

    assert peer.late_reports == [carried(LEFT_OUT, round_number=1, tokens=100)]
    assert steps_in(offer.x_N) == list(range(12))
    assert (offer.tokens, offer.is_short) == (120, False)


@in_virtual_time
async def test_a_spent_update_that_a_sum_lacks_is_reported_as_lost() -> None:
    peer = Peer(masks_in_groups=True)
    offer = await peer.train_in_time(1, steps=10)
    offer.is_spent = True

    await peer.take_part(1, offer, counted_index=OTHER_REGION_INDEX)

    assert peer.late_reports == [dropped(GROUP_FAILED, round_number=1, tokens=100)]
    assert peer.tracker.carried_tokens == 0
    assert peer.tracker.min_steps(2) == 5


@in_virtual_time
async def test_a_member_that_is_left_out_for_long_returns_with_a_few_rounds_of_steps() -> None:
    rounds = 16
    peer = Peer(masks_in_groups=True)

    for round_number in range(1, rounds + 1):
        offer = await peer.train_in_time(round_number, steps=10)
        assert len(steps_in(offer.x_N)) <= MAX_MISSED * 10
        await peer.take_part(round_number, offer, counted_index=OTHER_REGION_INDEX)

    lost_tokens = sum(report.tokens for report in peer.late_reports if not report.is_carried)
    assert lost_tokens + peer.tracker.carried_tokens == rounds * 100
