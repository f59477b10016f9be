"""Tests that secure sums in groups are exact in one byte, and finish without the peers that drop out.

`SecureSumTap` fails if a self-mask goes out too early, and `track_spent_updates` if a spent update is used again.
"""

from collections import Counter
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from swarm import events
from swarm.charter.manifest import Charter, SecureSum
from swarm.charter.needs import with_needs
from swarm.net import wire
from swarm.node.training.interface import Update
from swarm.reduce import exchange
from swarm.reduce.attempt import Attempt
from swarm.reduce.secure.driver import SecureSumDriver
from swarm.reduce.secure.grouping import divide_roster
from swarm.reduce.secure.parts import MaskedParts
from swarm.reduce.secure.sums import MaskedLane
from swarm.vector.secure_codes import Codes
from tests.governing import change_charter
from tests.long import LONG
from tests.simulated.chaos.secure_tap import SecureSumTap, committed_mean, track_spent_updates
from tests.simulated.swarm_helpers import (
    contributors_by_chunk,
    id_of,
    ids_of,
    in_virtual_time,
    number_of,
    round_context,
    swarm_events,
)
from tests.simulation import FakeTrainer, Simulation, make_charter

CHUNKS = 10
CHUNK_ELEMENTS = 128
FAULTY_ROUND = 2
ONE_GROUP = (5, 16)
TWO_GROUPS = (8, 4)
"""The number of peers, and the charter's `group_size`."""


def grouped_charter(peers: int, group_size: int, *, across_regions: bool = True) -> Charter:
    rule = SecureSum(block_elements=64, initial_rms=0.1, across_regions=across_regions, group_size=group_size)
    charter = make_charter(
        peers,
        elements=CHUNKS * CHUNK_ELEMENTS,
        chunk_elements=CHUNK_ELEMENTS,
        aggregation=rule,
        min_contributors=3,
        codec="float32",
    )
    return with_needs(change_charter(charter, reduce={"verified": True}))


class GroupedRun:
    """A swarm in two regions, which records what each peer has put into each sum."""

    def __init__(self, patch: pytest.MonkeyPatch, charter: Charter, rounds: int = 3, seed: int = 5) -> None:
        self.sim = Simulation(charter, seed=seed, rounds=rounds)
        self.tap = SecureSumTap(self.sim)
        self.rounds = rounds
        self.spent = track_spent_updates(patch)
        self._patch = patch
        self._quantised: dict[tuple[bytes, int, int], np.ndarray] = {}
        """What each part stands for, by its roster, its peer's index and its chunk."""
        real_masked = MaskedParts.masked

        def masked(parts: MaskedParts, chunk: int) -> Codes:
            key = parts.driver.roster.digest, parts.driver.index, chunk
            self._quantised[key] = parts._own_part(chunk) - parts._recompute_part_error(chunk)
            return real_masked(parts, chunk)

        patch.setattr(MaskedParts, "masked", masked)

    async def start(self) -> None:
        """Commit the rounds before `FAULTY_ROUND`."""
        peers = len(self.sim.charter.genesis.peers)
        self.sim.network.on_frame = self.tap.on_frame
        for number in range(peers):
            await self.sim.start(number, jurisdiction="DE" if number < peers // 2 else "JP")
        await self.sim.until_round(FAULTY_ROUND - 1)
        self.leader = number_of(self.sim, round_context(self.sim, 0).ballot(1).leader)
        self.followers = [number for number in self.sim.peers if number != self.leader]

    def kill_at(self, victim: int, frame_kind: str, nth: int = 1) -> None:
        """Kill a peer when it sends its `nth` frame of a kind."""
        self.tap.source, self.tap.kind, self.tap.nth = id_of(victim), frame_kind, nth

    def in_first_attempt(
        self, owner: Any, name: str, driver_of: Callable[..., Any], faulty: Callable[..., Any]
    ) -> None:
        """Replace a function during the first attempt at `FAULTY_ROUND`. `faulty` gets the real one and the peer."""
        real = getattr(owner, name)

        def dispatch(*arguments: Any) -> Any:
            holder = driver_of(*arguments)
            if (holder.roster.round, holder.roster.ballot.attempt) != (FAULTY_ROUND, 1):
                return real(*arguments)
            return faulty(real, number_of(self.sim, holder.roster.peers[holder.index]), *arguments)

        self._patch.setattr(owner, name, dispatch)

    async def finish(self, *numbers: int) -> None:
        """Commit all rounds, and check that every chunk is exactly the mean of what its contributors have put in."""
        await self.sim.until_round(self.rounds, *numbers)
        for round_number in range(1, self.rounds + 1):
            decided = self.sim.decided(self.leader, round_number)
            if decided.value.is_empty:
                continue
            means_CE = committed_mean(self.sim, round_number, self.leader).reshape(CHUNKS, CHUNK_ELEMENTS)
            for chunk, bitmap in enumerate(decided.value.contributors):
                indices = decided.roster.contributors(bitmap)
                parts = [self._quantised[decided.roster.digest, index, chunk] for index in indices]
                np.testing.assert_allclose(means_CE[chunk], np.mean(parts, axis=0) if parts else 0, atol=1e-6)
        assert not swarm_events(self.sim, events.OwnerRefused), "an honest owner was blamed"
        self.sim.check()
        await self.sim.finish()

    def contributors(self, round_number: int = FAULTY_ROUND) -> list[frozenset[str]]:
        return [frozenset(peers) for peers in contributors_by_chunk(self.sim.decided(self.leader, round_number))]

    def quantised_update(self, number: int, round_number: int) -> np.ndarray:
        """Return what a peer has put into a round's committed sum."""
        roster = self.sim.decided(self.leader, round_number).roster
        index = roster.index[id_of(number)]
        return np.concatenate([self._quantised[roster.digest, index, chunk] for chunk in range(CHUNKS)])

    def attempts(self) -> int:
        return self.sim.decided(self.leader, FAULTY_ROUND).roster.ballot.attempt

    def failures(self) -> list[events.SecureSumEnded]:
        return swarm_events(self.sim, events.SecureSumEnded)

    def group_of(self, number: int) -> frozenset[str]:
        """Return the peers that shared a group with this one in `FAULTY_ROUND`."""
        roster = self.sim.decided(self.leader, FAULTY_ROUND).roster
        leaf = divide_roster(self.sim.run_info, roster).leaf_of(roster.index[id_of(number)])
        return frozenset(roster.peers[index] for index in leaf)


async def do_nothing() -> None:
    return None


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
    [(ONE_GROUP, "OpenReduce", 1), (ONE_GROUP, "Part", 5), (TWO_GROUPS, "Part", 3)],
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
