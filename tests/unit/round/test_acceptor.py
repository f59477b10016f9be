"""Tests of the durable Paxos acceptor: its promises and votes survive crashes, full disks and cancellation.

A ballot identifies one attempt at a round. An acceptor that has promised a ballot refuses all lower ones, and `accept`
is its vote for a value. A new `Acceptor` on the same store stands for the peer after a restart.
"""

import asyncio
from dataclasses import dataclass
from typing import Literal

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from benchmarks.memory_network import run_virtual
from swarm.errors import StateError
from swarm.identity.peer_id import PeerId
from swarm.net.wire import Accepted, Ballot
from swarm.round.votes.acceptor import Acceptor
from swarm.storage.memory_store import MemoryStore
from tests.long import example_count

WriteOutcome = Literal["written", "lost", "written but reported lost"]
WRITE_S = 1.0
LEADER = PeerId("leader")
ROUND = 1


class SlowStore(MemoryStore):
    """Takes `WRITE_S` for each write, which ends as `write_outcome` says."""

    def __init__(self) -> None:
        super().__init__()
        self.write_outcome: WriteOutcome = "written"
        self.writes_begun = 0

    async def save_acceptor(self, data: bytes) -> None:
        self.writes_begun += 1
        outcome = self.write_outcome
        await asyncio.sleep(WRITE_S)
        if outcome != "lost":
            await super().save_acceptor(data)
        if outcome != "written":
            raise StateError("the disk is full")


def ballot(attempt: int) -> Ballot:
    return Ballot(attempt, LEADER)


async def cancel_during_write(task: asyncio.Task[bool]) -> None:
    await asyncio.sleep(WRITE_S / 2)
    task.cancel()


def test_promise_cancelled_during_its_write_is_still_binding() -> None:
    async def main() -> None:
        store = SlowStore()
        acceptor = Acceptor(store)

        await cancel_during_write(asyncio.create_task(acceptor.promise(ROUND, ballot(3))))

        assert not await acceptor.accept(ROUND, ballot(2), b"lower")
        assert Acceptor(store).promised_in(ROUND) == ballot(3)

    run_virtual(main())


def test_vote_cancelled_during_its_write_is_remembered() -> None:
    async def main() -> None:
        store = SlowStore()
        acceptor = Acceptor(store)

        await cancel_during_write(asyncio.create_task(acceptor.accept(ROUND, ballot(1), b"value")))
        assert await acceptor.promise(ROUND, ballot(2))

        assert acceptor.accepted_in(ROUND) == Accepted(ballot(1), b"value")
        assert Acceptor(store).accepted_in(ROUND) == Accepted(ballot(1), b"value")

    run_virtual(main())


def test_promise_is_durable_before_it_is_returned() -> None:
    async def main() -> None:
        store = SlowStore()
        acceptor = Acceptor(store)

        promising = asyncio.create_task(acceptor.promise(ROUND, ballot(1)))
        await asyncio.sleep(WRITE_S / 2)
        assert not promising.done()
        assert acceptor.promised_in(ROUND) is None

        assert await promising
        assert Acceptor(store).promised_in(ROUND) == ballot(1)

    run_virtual(main())


def test_failed_write_makes_no_promise() -> None:
    async def main() -> None:
        store = SlowStore()
        acceptor = Acceptor(store)

        store.write_outcome = "lost"
        with pytest.raises(StateError, match="full"):
            await acceptor.promise(ROUND, ballot(3))
        store.write_outcome = "written"

        assert acceptor.promised_in(ROUND) is None
        assert await acceptor.accept(ROUND, ballot(2), b"value")

    run_virtual(main())


def test_repeating_a_promise_writes_nothing() -> None:
    async def main() -> None:
        store = SlowStore()
        acceptor = Acceptor(store)

        assert await acceptor.promise(ROUND, ballot(1))
        assert await acceptor.promise(ROUND, ballot(1))

        assert store.writes_begun == 1

    run_virtual(main())


def test_one_ballot_carries_one_value() -> None:
    async def main() -> None:
        acceptor = Acceptor(MemoryStore())
        assert await acceptor.accept(ROUND, ballot(1), b"first")

        assert not await acceptor.accept(ROUND, ballot(1), b"second")
        assert await acceptor.accept(ROUND, ballot(1), b"first")

    run_virtual(main())


@pytest.mark.parametrize(
    "stored_msgpack",
    [
        pytest.param(b"", id="empty"),
        pytest.param(b"\x00", id="not a map"),
        pytest.param(b"\x81\xa5round\xc0", id="round is nil"),
        pytest.param(b"\x82\xa5round\x01\xa8promised\x07", id="ballot is a number"),
        pytest.param(b"\x82\xa5round\x01\xa1\xff\x01", id="key is not UTF-8"),
    ],
)
def test_damaged_votes_are_never_ignored(stored_msgpack: bytes) -> None:
    store = MemoryStore()
    run_virtual(store.save_acceptor(stored_msgpack))

    with pytest.raises(StateError, match="record of votes"):
        Acceptor(store)


@dataclass(frozen=True)
class Step:
    """A request to the acceptor, and the faults that accompany it."""

    kind: Literal["promise", "accept"]
    round: int
    attempt: int
    value: bytes
    write_outcome: WriteOutcome
    is_cancelled: bool
    crashes_afterwards: bool


STEPS = st.builds(
    Step,
    kind=st.sampled_from(("promise", "accept")),
    round=st.sampled_from((1, 1, 1, 2, 2, 3)),
    attempt=st.integers(1, 4),
    value=st.sampled_from((b"x", b"y")),
    write_outcome=st.sampled_from(("written", "written", "lost", "written but reported lost")),
    is_cancelled=st.booleans(),
    crashes_afterwards=st.booleans(),
)


async def is_granted(acceptor: Acceptor, step: Step) -> bool:
    """Make the step's request, and return whether the caller saw it succeed."""
    if step.kind == "promise":
        task = asyncio.create_task(acceptor.promise(step.round, ballot(step.attempt)))
    else:
        task = asyncio.create_task(acceptor.accept(step.round, ballot(step.attempt), step.value))
    if step.is_cancelled:
        await cancel_during_write(task)
    (outcome,) = await asyncio.gather(task, return_exceptions=True)
    return outcome is True


def assert_no_conflict(step: Step, earlier: Step) -> None:
    """Check that the acceptor could grant `step` after it had granted `earlier`."""
    assert step.round >= earlier.round - 1, "an old round was opened again"
    if step.round != earlier.round:
        return
    assert step.attempt >= earlier.attempt, "a lower ballot was let through"
    if step.attempt == earlier.attempt and step.kind == earlier.kind == "accept":
        assert step.value == earlier.value, "two votes in one ballot"


def assert_remembers(acceptor: Acceptor, vote: Step) -> None:
    """Check that the acceptor still has this vote or a later one, unless it is more than one round further."""
    latest_vote = acceptor.accepted_in(vote.round)
    if latest_vote is None:
        assert acceptor.state.round > vote.round + 1, "a vote was forgotten"
    else:
        assert latest_vote.ballot >= ballot(vote.attempt)


@settings(max_examples=example_count(120))
@given(steps=st.lists(STEPS, max_size=12))
def test_promises_and_votes_stay_binding_under_any_sequence_of_failures(steps: list[Step]) -> None:
    async def main() -> None:
        store = SlowStore()
        acceptor = Acceptor(store)
        granted: list[Step] = []

        for step in steps:
            store.write_outcome = step.write_outcome
            if await is_granted(acceptor, step):
                for earlier in granted:
                    assert_no_conflict(step, earlier)
                granted.append(step)

            if step.crashes_afterwards:
                await asyncio.sleep(2 * WRITE_S)  # no write of the old process may end after the restart
                acceptor = Acceptor(store)

            for earlier in granted:
                if earlier.kind == "accept":
                    assert_remembers(acceptor, earlier)

    run_virtual(main())
