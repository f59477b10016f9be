"""Tests that secure sums in groups are exact in one byte, and finish without the peers that drop out.

`SecureSumTap` fails if a self-mask goes out too early, and `track_spent_updates` if a spent update is used again.
"""

from collections import Counter
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from swarm import events
from swarm.net import wire
from swarm.node.training.interface import Update
from swarm.reduce import exchange
from swarm.reduce.attempt import Attempt
from swarm.reduce.secure.driver import SecureSumDriver
from swarm.reduce.secure.sums import MaskedLane
from tests.long import LONG
from tests.simulated.chaos.grouped_runs import (
    CHUNK_ELEMENTS,
    CHUNKS,
    FAULTY_ROUND,
    ONE_GROUP,
    TWO_GROUPS,
    GroupedRun,
    do_nothing,
    grouped_charter,
)
from tests.simulated.swarm_helpers import (
    id_of,
    ids_of,
    in_virtual_time,
)
from tests.simulation import FakeTrainer


@pytest.mark.parametrize(
    ("layout", "across_regions"),
    [(ONE_GROUP, True), (TWO_GROUPS, True), pytest.param((6, 16), False, marks=LONG)],
    ids=["one group", "two groups", "by region"],
)
@in_virtual_time
async def test_sums_of_one_byte_are_exact(
    layout: tuple[int, int], across_regions: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = GroupedRun(monkeypatch, grouped_charter(*layout, across_regions=across_regions), rounds=2)
    await run.start()
    await run.finish()

    assert set(run.contributors()) == {frozenset(ids_of(run.sim.peers))}
    assert not run.failures()
    assert {len(part.data) for _sender, part in run.tap.parts} == {CHUNK_ELEMENTS}
    masked_bytes = np.concatenate([np.frombuffer(part.data, np.uint8) for _sender, part in run.tap.parts])
    assert masked_bytes.mean() == pytest.approx(127.5, abs=3)


@pytest.mark.parametrize(
    ("layout", "frame_kind", "nth"),
    [(ONE_GROUP, "OpenReduce", 1), (ONE_GROUP, "Part", 3), (TWO_GROUPS, "Part", 2)],
    ids=["before its parts", "among its parts", "in one of two groups"],
)
@in_virtual_time
async def test_the_survivors_finish_the_sum_and_repeat_only_the_lost_owners_chunks(
    layout: tuple[int, int], frame_kind: str, nth: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = GroupedRun(monkeypatch, grouped_charter(*layout), rounds=2)
    await run.start()
    victim = run.followers[0]
    run.kill_at(victim, frame_kind, nth)
    run.tap.parts.clear()
    await run.finish(run.leader, *run.followers[1:])

    assert run.tap.has_struck
    assert run.attempts() == 1
    assert set(run.contributors()) == {frozenset(ids_of(run.sim.peers)) - {id_of(victim)}}
    assert len(run.tap.revealed[id_of(victim)]) == FAULTY_ROUND - 1, "its update stays hidden"

    copies = Counter((sender, part.chunk) for sender, part in run.tap.parts)
    repeated_chunks = {chunk for (_sender, chunk), count in copies.items() if count > 1}
    assert len(repeated_chunks) <= -(-CHUNKS // len(run.group_of(victim)))


@in_virtual_time
async def test_an_owner_that_dies_after_the_reveal_costs_only_its_own_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    run = GroupedRun(monkeypatch, grouped_charter(*ONE_GROUP))
    await run.start()
    run.kill_at(run.followers[0], "ChunkResult")
    await run.finish(run.leader, *run.followers[1:])

    assert run.attempts() == 1
    empty_chunks = [chunk for chunk, peers in enumerate(run.contributors()) if not peers]
    assert 0 < len(empty_chunks) <= CHUNKS // ONE_GROUP[0]

    def ranges_CK(round_number: int) -> np.ndarray:
        return np.frombuffer(run.sim.decided(run.leader, round_number).value.ranges, np.uint16).reshape(CHUNKS, -1)

    assert (ranges_CK(FAULTY_ROUND)[empty_chunks] == ranges_CK(FAULTY_ROUND - 1)[empty_chunks]).all()


@pytest.mark.parametrize("layout", [ONE_GROUP, TWO_GROUPS], ids=["one group", "two groups"])
@in_virtual_time
async def test_an_owner_that_dies_before_its_means_are_checked_does_not_end_the_attempt(
    layout: tuple[int, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    run = GroupedRun(monkeypatch, grouped_charter(*layout), rounds=2)
    await run.start()
    run.kill_at(run.followers[0], "InputListIs")
    await run.finish(run.leader, *run.followers[1:])

    assert run.tap.has_struck
    assert run.attempts() == 1


@pytest.mark.parametrize("layout", [ONE_GROUP, TWO_GROUPS], ids=["one group", "two groups"])
@in_virtual_time
async def test_a_withheld_self_mask_costs_only_its_own_group(
    layout: tuple[int, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    run = GroupedRun(monkeypatch, grouped_charter(*layout))
    await run.start()
    victim = run.followers[0]

    def reveal(real: Any, number: int, driver: SecureSumDriver) -> Any:
        return do_nothing() if number == victim else real(driver)

    run.in_first_attempt(SecureSumDriver, "_reveal", lambda driver: driver, reveal)
    await run.finish()

    everybody = frozenset(ids_of(run.sim.peers))
    assert any(event.code == "too_late" and id_of(victim) in event.reason for event in run.failures())
    if layout == ONE_GROUP:
        assert run.attempts() == 2
        assert set(run.contributors()) == {everybody - {id_of(victim)}}
    else:
        assert run.attempts() == 1
        assert set(run.contributors()) == {everybody - run.group_of(victim)}


@in_virtual_time
async def test_a_member_whose_parts_are_late_is_dropped_and_counts_later(monkeypatch: pytest.MonkeyPatch) -> None:
    random = np.random.default_rng(0)

    def make_unrelated_update(*_: object) -> Update:
        return Update(random.normal(0, 0.1, CHUNKS * CHUNK_ELEMENTS).astype(np.float32), tokens=100)

    monkeypatch.setattr(FakeTrainer, "make_update", make_unrelated_update)
    run = GroupedRun(monkeypatch, grouped_charter(*ONE_GROUP))
    await run.start()
    victim = run.followers[0]
    offers: dict[int, np.ndarray] = {}

    async def send_parts(real: Any, number: int, attempt: Attempt, *arguments: Any) -> None:
        if number == victim:
            assert attempt.delivery.contribution is not None
            offers[FAULTY_ROUND] = attempt.delivery.contribution.x_N[:].copy()
        else:
            await real(attempt, *arguments)

    run.in_first_attempt(exchange, "_send_parts", lambda attempt, *_: attempt, send_parts)
    await run.finish()

    everybody = frozenset(ids_of(run.sim.peers))
    assert run.attempts() == 1
    assert set(run.contributors()) == {everybody - {id_of(victim)}}
    assert set(run.contributors(FAULTY_ROUND + 1)) == {everybody}
    own_failures = run.sim.peers[victim].events_of(events.SecureSumEnded)
    assert [(event.code, event.is_spent) for event in own_failures] == [("dropped_out", False)]
    assert run.failures() == own_failures
    later_N = run.quantised_update(victim, FAULTY_ROUND + 1)
    late_N = offers[FAULTY_ROUND]
    assert np.dot(later_N, late_N) / np.dot(late_N, late_N) == pytest.approx(1, abs=0.2)


def rewrite_lists(run: GroupedRun, missing_for: Callable[[SecureSumDriver, int], set[int]]) -> None:
    """Let the coordinator show each peer a final list of its own choice. `missing_for` gets that peer's index."""

    def send(real: Any, _number: int, lane: MaskedLane, statement: Any) -> Any:
        if isinstance(statement, wire.PeersMissing):
            missing = tuple(sorted(missing_for(lane._driver, lane._remote_index)))
            statement = wire.PeersMissing(statement.group, missing, is_final=True)
        return real(lane, statement)

    run.in_first_attempt(MaskedLane, "_send_statement", lambda lane, _statement: lane._driver, send)


@pytest.mark.parametrize(
    ("missing_count", "code"),
    [(1, "other_list"), (3, "too_few")],
    ids=["another list for each", "a list of two"],
)
@in_virtual_time
async def test_a_coordinator_that_lies_about_the_list_gets_no_self_mask(
    missing_count: int, code: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = GroupedRun(monkeypatch, grouped_charter(*ONE_GROUP))
    await run.start()

    def missing_for(driver: SecureSumDriver, recipient: int) -> set[int]:
        return set(sorted(driver.masking_group - {driver.index, recipient})[:missing_count])

    rewrite_lists(run, missing_for)
    await run.finish()

    assert run.attempts() > 1
    assert code in {event.code for event in run.failures()}
    assert not any(event.is_spent for event in run.failures())
    assert all(len(sums) <= run.rounds for sums in run.tap.revealed.values()), "only the committed sums were opened"
