"""Tests that steering and auxiliary peers work in members' runs too, with secure sums or untimed rounds.

A secure sum hides each update among those of at least three members. Once an update has entered a sum that can be read,
it is spent, and must never enter another, because comparing the two could reveal it. `track_spent_updates` checks this
throughout a test, and returns the spent updates as pairs of a peer and its bytes. An auxiliary peer does not train.
"""

import asyncio
from collections.abc import Callable
from unittest.mock import Mock, patch

import numpy as np
import pytest
from msgspec.structs import replace

from benchmarks.home.charters import without_older_peers
from benchmarks.memory_network import run_virtual
from peers.cli.run.set_ import SetOptions, upload_corpus
from peers.cli.run.visit import Outcome, Visit
from swarm import events
from swarm.charter.manifest import Charter, QualityVotes
from swarm.errors import NetworkError, ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.node.training.interface import Update
from swarm.observer.rollback import GoneError
from swarm.round.attempts.joining import make_signed_join
from swarm.storage.head import Head
from swarm.storage.store import Store
from swarm.storage.stored_chain import load_restarts
from tests.charters import consortium_charter, open_charter
from tests.legacy_charters import legacy_charter
from tests.long import LONG
from tests.simulated.chaos.interrupt import say_goodbye
from tests.simulated.chaos.invariants import check_bugs, check_records, check_replay
from tests.simulated.chaos.secure_tap import SecureSumTap, track_spent_updates
from tests.simulated.features.commands import run_finish, run_set, run_sign_file
from tests.simulated.features.helpers import (
    ONE_CHUNK,
    events_of_all_peers,
    secure_charter,
    wait_for_rounds_with_updates,
)
from tests.simulated.steering import begin_rollback, roll_back, run_as_member, sign_as_founder
from tests.simulated.swarm_helpers import counted_peers, finish_and_check, round_context, voting_peers, wait_until
from tests.simulation import ELEMENTS, FakeTrainer, Simulation

pytestmark = pytest.mark.usefixtures("simulated_date", "in_temporary_folder")

MEMBERS = {0, 1, 2}
AUXILIARY = 3


async def start_members(charter: Charter, training_s: float | None = None) -> Simulation:
    """Start the three members' peers, whose inner steps take `training_s`, or by default about a second."""
    sim = Simulation(charter, seed=1)
    if training_s is not None:
        sim.training_s = lambda: training_s
    for number in sorted(MEMBERS):
        await sim.start(number)
    return sim


async def second_proposal(sim: Simulation, proposed: Outcome) -> None:
    """Let member 1 add the second signature, which brings a proposal into force."""
    assert (await run_sign_file(sim, proposed.fields["file"], member=1)).fields["in_force"]


async def kill_peer_2_once(sim: Simulation, has_written: Callable[[Store], object], *, restart: bool = False) -> None:
    """Kill peer 2 at the first disk write after which its store meets a condition. With `restart`, start it first."""

    def on_write(number: int) -> None:
        if number == 2 and has_written(sim.peers[2].store):
            sim.kill(2)

    sim.on_write = on_write
    if restart:
        await sim.start(2)
    await wait_until(lambda: not sim.is_alive(2))
    sim.on_write = None


def first_update_of_peer_2(sim: Simulation) -> tuple[PeerId, bytes]:
    """Return the update that peer 2 makes after each start, because a restarted trainer draws the same batches."""
    update = FakeTrainer(seed=2, seconds=lambda: 0.0).make_update(round_context(sim, 0).head)
    return sim.peers[2].id, update.update_N.tobytes()


# --- secure sums ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "charter",
    [without_older_peers(secure_charter()), secure_charter()],
    ids=["a new run", "a run of an earlier release"],
)
def test_members_under_secure_sums_raise_the_rate_roll_back_and_finish(
    charter: Charter, monkeypatch: pytest.MonkeyPatch
) -> None:
    track_spent_updates(monkeypatch)

    async def main() -> None:
        sim = await start_members(charter)
        await sim.until_round(3)

        await second_proposal(sim, await run_set(sim, SetOptions(inner_lr=0.004)))
        assert round_context(sim, 0).run.charter.training.inner_lr == 0.004
        await wait_for_rounds_with_updates(sim, count=2)

        restart = await roll_back(sim, sim.committed(0) - 2, or_earlier=True)
        await wait_for_rounds_with_updates(sim, count=2)
        assert sim.decided(0, restart.round + 1).value.previous.hex() == restart.record
        assert counted_peers(sim, 0) == MEMBERS
        assert voting_peers(sim, 0) == MEMBERS

        await second_proposal(sim, await run_finish(sim, rounds=3))
        await asyncio.wait_for(asyncio.gather(*(sim.peers[number].task for number in MEMBERS)), timeout=120)
        heads = [round_context(sim, number).head for number in MEMBERS]
        assert {head.round for head in heads} == {heads[0].rules.last_round}
        assert len({head.state_digest for head in heads}) == 1
        assert counted_peers(sim, 0) == MEMBERS  # even the last round has updates

        await sim.finish()
        check_bugs(sim)
        check_replay(sim, check_records(sim))

    run_virtual(main())


def test_auxiliary_peer_owns_chunks_of_secure_sums_and_sees_only_masked_parts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """All updates are constant, so an unmasked part would contain few distinct 16-bit values."""
    make_random_update = FakeTrainer.make_update

    def make_constant_update(trainer: FakeTrainer, head: Head) -> Update:
        update = make_random_update(trainer, head)
        update.update_N[:] = 0.05
        return update

    monkeypatch.setattr(FakeTrainer, "make_update", make_constant_update)

    async def main() -> None:
        sim = await start_members(secure_charter(elements=ELEMENTS))
        auxiliary = await sim.start(AUXILIARY, trains=False)
        tap = SecureSumTap(sim)
        received_parts = list[np.ndarray]()

        def on_frame(sender: str, receiver: str, frame: bytes) -> None:
            parts_before = len(tap.parts)
            tap.on_frame(sender, receiver, frame)
            if receiver == auxiliary.id and len(tap.parts) > parts_before:
                part = tap.parts[-1][1]
                received_parts.append(np.frombuffer(bytes(part.data), np.uint16))

        sim.network.on_frame = on_frame
        await sim.until_round(4)

        assert counted_peers(sim, AUXILIARY) == MEMBERS
        assert AUXILIARY in voting_peers(sim, 0)
        assert len(received_parts) >= 3 * len(MEMBERS)
        for values in received_parts:
            assert len(np.unique(values)) > 0.95 * len(values)
        await finish_and_check(sim)

    run_virtual(main())


def test_ten_times_slower_member_is_in_every_secure_sum_and_named_in_the_wait() -> None:
    async def main() -> None:
        sim = Simulation(secure_charter(ceiling_s=5.0), seed=1)
        await sim.start(0, training_s=lambda: 3.0)
        await sim.start(1, training_s=lambda: 3.0)
        slow = await sim.start(2, training_s=lambda: 30.0)

        await sim.until_round(4)

        assert all(counted_peers(sim, 0, round_number) == MEMBERS for round_number in range(1, 5))
        assert not events_of_all_peers(sim, events.RoundAborted)
        reasons_for_waiting = [note.text for note in events_of_all_peers(sim, events.Note) if note.holds_up]
        assert reasons_for_waiting
        for reason in reasons_for_waiting:
            assert slow.id in reason
            assert "inner steps" in reason
        await finish_and_check(sim)

    run_virtual(main())


def test_run_recovers_when_the_third_member_dies_after_spending_its_update(monkeypatch: pytest.MonkeyPatch) -> None:
    """It may give nothing more to that round, and two members make no sum. A record without updates ends the round."""
    spent = track_spent_updates(monkeypatch)

    async def main() -> None:
        sim = await start_members(secure_charter())
        await sim.until_round(2)

        await kill_peer_2_once(sim, lambda store: store.load_spent() == 3)
        await asyncio.sleep(20)
        assert sim.committed(0) == 2
        assert any("three members" in event.reason for event in sim.peers[0].events_of(events.RoundAborted))

        sim.reseeds_restarted_trainers = True
        await sim.start(2)
        await wait_for_rounds_with_updates(sim, count=2)
        assert spent
        assert sim.decided(0, 3).value.is_empty
        assert counted_peers(sim, 0, round_number=4) == MEMBERS
        await finish_and_check(sim)

    run_virtual(main())


def test_spent_update_repeated_after_an_empty_record_enters_no_sum(monkeypatch: pytest.MonkeyPatch) -> None:
    """An empty record leaves the base as it was, so a restarted trainer makes the very same update again."""
    spent = track_spent_updates(monkeypatch)

    async def main() -> None:
        sim = await start_members(secure_charter())
        await kill_peer_2_once(sim, lambda store: store.load_spent() == 1)
        spent.add(first_update_of_peer_2(sim))
        await kill_peer_2_once(sim, lambda store: store.load_record(1), restart=True)
        assert sim.decided(2, 1).value.is_empty

        await sim.start(2)

        await wait_for_rounds_with_updates(sim, count=2)
        assert counted_peers(sim, 0) == MEMBERS
        await finish_and_check(sim)

    run_virtual(main())


def test_spent_update_repeated_after_a_rejected_round_enters_no_sum(monkeypatch: pytest.MonkeyPatch) -> None:
    """No peer scores the new model, and silence rejects it, which also leaves the base as it was."""
    spent = track_spent_updates(monkeypatch)

    async def main() -> None:
        sim = await start_members(replace(secure_charter(), quality=QualityVotes(silence="reject")))
        await kill_peer_2_once(sim, lambda store: store.load_record(1))
        assert sim.decided(2, 1).value.is_rejected
        assert first_update_of_peer_2(sim) in spent

        await sim.start(2)

        # The peer goes on to spend another update.
        await wait_until(lambda: [peer for peer, _ in spent].count(sim.peers[2].id) > 1)
        await finish_and_check(sim)

    run_virtual(main())


def test_run_recovers_when_the_only_voter_for_a_secure_sum_is_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    """The others give that value up, and this member has no second update for the round."""
    track_spent_updates(monkeypatch)

    async def main() -> None:
        sim = await start_members(secure_charter())
        await sim.until_round(2)
        leader = round_context(sim, 0).ballot(1).leader
        voter, bystander = [peer for peer in sim.peers.values() if peer.id != leader]

        def lose_one_proposal_and_one_vote(sender: str, receiver: str, frame: bytes) -> None:
            header = bytes(frame[:16])  # a frame begins with the name of its type
            if receiver == bystander.id and b"Propose" in header:
                sim.network.partition([bystander.id], [leader, voter.id])
            elif sender == voter.id and b"CastVote" in header:
                sim.network.partition([voter.id], [leader, bystander.id])

        sim.network.on_frame = lose_one_proposal_and_one_vote
        await wait_until(lambda: round_context(sim, voter.number).replica.acceptor.accepted_in(3) is not None)
        await wait_until(lambda: round_context(sim, bystander.number).open_round.attempt > 4)
        sim.network.on_frame = None
        sim.network.heal()

        await wait_for_rounds_with_updates(sim, count=2, within_s=600)
        assert sim.decided(0, 3).value.is_empty
        assert counted_peers(sim, 0) == MEMBERS
        await finish_and_check(sim)

    run_virtual(main())


def test_update_without_tokens_does_not_count_towards_a_secure_sums_minimum(monkeypatch: pytest.MonkeyPatch) -> None:
    """Everybody knows that it is zero, so each of the other two members could subtract its own update."""
    spent = track_spent_updates(monkeypatch)
    make_random_update = FakeTrainer.make_update
    sim = Simulation(secure_charter(), seed=1)

    def make_update(trainer: FakeTrainer, head: Head) -> Update:
        update = make_random_update(trainer, head)
        return Update(np.zeros_like(update.update_N), tokens=0) if trainer is sim.trainers[2] else update

    monkeypatch.setattr(FakeTrainer, "make_update", make_update)

    async def main() -> None:
        for number in sorted(MEMBERS):
            await sim.start(number)
        await asyncio.sleep(30)

        assert not spent
        assert not sim.peers[0].events_of(events.RoundCommitted)
        assert any("three members" in event.reason for event in events_of_all_peers(sim, events.RoundAborted))
        await finish_and_check(sim)

    run_virtual(main())


# --- untimed rounds ---------------------------------------------------------------------------------------------------


@LONG
def test_auxiliary_newcomer_joins_the_roster_even_if_rounds_are_very_fast() -> None:
    async def main() -> None:
        sim = await start_members(consortium_charter(genesis=3, elements=ONE_CHUNK), training_s=0.3)
        await sim.until_round(3)

        auxiliary = await sim.start(AUXILIARY, trains=False, dialable=False)
        while auxiliary.id not in sim.peers[0].events_of(events.RoundCommitted)[-1].peers:
            assert sim.committed(0) < 40
            await wait_for_rounds_with_updates(sim, count=1)
        await finish_and_check(sim)

    run_virtual(main())


def test_rollback_to_round_0_is_refused_if_its_state_was_discarded_after_planning() -> None:
    async def main() -> None:
        sim = await start_members(consortium_charter(genesis=3, elements=ONE_CHUNK))
        await sim.until_round(2)
        client = await begin_rollback(sim)
        restart = await client.plan(0)
        await wait_until(lambda: not any(0 in peer.store.snapshots() for peer in sim.peers.values()))

        with pytest.raises(GoneError, match="Nothing was changed"):
            await client.deliver(sign_as_founder(sim, restart))

        await wait_for_rounds_with_updates(sim, count=2)
        await finish_and_check(sim)

    run_virtual(main())


@pytest.mark.parametrize("to_round", [0, 2])
def test_a_rollback_is_on_its_voters_disk_before_the_voter_confirms_it(to_round: int) -> None:
    async def main() -> None:
        sim = await start_members(consortium_charter(genesis=3, elements=ONE_CHUNK))
        await sim.until_round(4)
        client = await begin_rollback(sim)
        restart = await client.plan(to_round, or_earlier=True)
        voter = next(peer for peer in sim.peers.values() if peer.id in restart.peers)
        offer = wire.OfferRestart(sign_as_founder(sim, restart))

        await client._entrance.caller.ask(voter.id, offer, wire.RestartsAre, wire.MAX_CONTROL_BYTES, limit_s=30.0)

        assert restart.round in voter.store.snapshots()
        assert load_restarts(voter.store) == (offer.document,)
        await sim.finish()

    run_virtual(main())


def test_a_voter_that_leaves_during_long_inner_steps_is_replaced_and_costs_no_step() -> None:
    async def main() -> None:
        sim = await start_members(consortium_charter(genesis=3, elements=ONE_CHUNK), training_s=200.0)
        await sim.until_round(1)
        await asyncio.sleep(50)

        await say_goodbye(sim, 2)

        # An empty round changes the voters, and the steps under way end on time, 150 s later.
        assert sim.decided(0, 2).value.is_empty
        assert voting_peers(sim, 0) == {0, 1}
        await sim.until_round(3, within_s=160)
        assert counted_peers(sim, 0, round_number=3) == {0, 1}
        assert not sim.peers[0].events_of(events.UpdateLate)
        await finish_and_check(sim)

    run_virtual(main())


def test_corpus_upload_without_an_auxiliary_peer_is_manual_or_refused() -> None:
    """Only a single founder's run with timed rounds is sure to have a server that takes it."""

    async def try_upload(charter: Charter) -> Outcome:
        sim = await start_members(charter)
        await wait_for_rounds_with_updates(sim, count=1)

        async def upload(visit: Visit) -> Outcome:
            outcome = Outcome()
            await upload_corpus(visit, text=Mock(), rules=sim.run_info.rules, amendment=None, outcome=outcome)
            return outcome

        try:
            return await run_as_member(sim, upload)
        finally:
            await finish_and_check(sim)

    for round_s in (None, 10.0):
        consortium = consortium_charter(genesis=3, round_s=round_s, elements=ONE_CHUNK)
        assert "copy the text to its server" in run_virtual(try_upload(consortium)).lines[0]
    with pytest.raises(NetworkError, match="no auxiliary peer of a member is online"):
        run_virtual(try_upload(open_charter(genesis=3, elements=ONE_CHUNK)))


# --- peers of earlier releases, which do not state their release ------------------------------------------------------


def test_a_join_of_an_earlier_release_is_told_to_upgrade() -> None:
    async def main() -> None:
        sim = await start_members(legacy_charter(genesis=3, elements=ONE_CHUNK))
        await sim.until_round(1)
        ctx = round_context(sim, 0)
        with patch("swarm.round.attempts.joining.stated_release", lambda charter: ""):
            old_join = wire.JoinRound(make_signed_join(ctx, ctx.ballot(1), offer=None))

        with pytest.raises(ProtocolError, match="upgrade this machine"):
            await ctx.peer.caller.ask(sim.peers[1].id, old_join, wire.Waiting, wire.MAX_REQUEST_BYTES, limit_s=3.0)

        await finish_and_check(sim)

    run_virtual(main())
