"""Tests that auxiliary peers and steering work in every kind of run, including with secure sums or untimed rounds."""

import asyncio
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from unittest.mock import Mock, patch

import numpy as np
import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from peers.cli.run import sign
from peers.cli.run.finish import finish_run
from peers.cli.run.set_ import SetOptions, set_values, upload_corpus
from peers.cli.run.visit import Outcome, Visit
from swarm import events
from swarm.charter import proposal
from swarm.charter.manifest import Charter, QualityVotes
from swarm.compat.charters import without_older_peers
from swarm.errors import NetworkError, ProtocolError, StateError
from swarm.net import wire
from swarm.node.training.interface import Update
from swarm.observer.rollback import GoneError
from swarm.round.joining import make_signed_join
from swarm.storage.head import Head
from swarm.storage.stored_chain import load_restarts
from swarm.telemetry.warnings import not_upgraded
from tests.long import LONG
from tests.simulated.chaos.interrupt import say_goodbye
from tests.simulated.chaos.invariants import check_bugs, check_records, check_replay
from tests.simulated.chaos.secure_tap import SecureSumTap, track_spent_updates
from tests.simulated.features.secure_runs import secure_charter, wait_for_rounds_with_updates
from tests.simulated.steering import FOUNDER, begin_rollback, roll_back, run_as_member, sign_as_founder
from tests.simulated.swarm_helpers import counted_peers, finish_and_check, round_context, voting_peers, wait_until
from tests.simulation import CREATED_S, FakeTrainer, Simulation, make_charter, peer_identity, with_timed_rounds

MEMBERS = (0, 1, 2)
AUXILIARY = 3


@pytest.fixture(autouse=True)
def _simulated_date() -> Iterator[None]:
    with patch("peers.cli.run.finish.unix_s", lambda: CREATED_S), patch("peers.cli.run.set_.unix_s", lambda: CREATED_S):
        yield


async def started(charter: Charter) -> Simulation:
    sim = Simulation(charter, seed=1)
    for number in MEMBERS:
        await sim.start(number)
    return sim


def _read(file: Path) -> bytes:
    return file.read_bytes()


async def agreed(sim: Simulation, work: partial) -> None:
    """One member proposes, and another signs."""
    file = Path(str((await run_as_member(sim, work)).fields["file"]))
    signing = partial(sign.sign_documents, proposal.decode(_read(file)), file)
    assert (await run_as_member(sim, signing, member=1)).fields["in_force"]


@pytest.mark.parametrize("is_upgraded", [False, True], ids=["a new run", "a run of an earlier release"])
def test_members_under_secure_sums_raise_the_rate_roll_back_and_finish(
    is_upgraded: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    track_spent_updates(monkeypatch)

    async def main() -> None:
        sim = await started(secure_charter() if is_upgraded else without_older_peers(secure_charter()))
        await sim.until_round(3)
        await agreed(sim, partial(set_values, SetOptions(inner_lr=0.004)))
        assert round_context(sim, 0).run.charter.training.inner_lr == 0.004
        await wait_for_rounds_with_updates(sim, 2)
        restart = await roll_back(sim, sim.committed(0) - 2, or_earlier=True)
        await wait_for_rounds_with_updates(sim, 2)
        assert sim.decided(0, restart.round + 1).value.previous.hex() == restart.record
        assert counted_peers(sim, 0) == set(MEMBERS) == voting_peers(sim, 0)
        await agreed(sim, partial(finish_run, 3))
        await asyncio.wait_for(asyncio.gather(*(sim.peers[number].task for number in MEMBERS)), 120)
        heads = [round_context(sim, number).head for number in MEMBERS]
        assert {(head.round, head.state_digest) for head in heads} == {
            (heads[0].rules.last_round, heads[0].state_digest)
        }
        assert counted_peers(sim, 0) == set(MEMBERS), "the last rounds have updates"
        await sim.finish()
        check_bugs(sim)
        check_replay(sim, check_records(sim))

    run_virtual(main())


def test_auxiliary_peer_owns_chunks_of_secure_sums_and_sees_only_masked_parts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """All updates are constant, so an unmasked part would contain few distinct 16-bit values."""
    monkeypatch.setattr(FakeTrainer, "make_update", _constant(FakeTrainer.make_update))

    async def main() -> None:
        sim = await started(secure_charter())
        helper = await sim.start(AUXILIARY, trains=False)
        tap = SecureSumTap(sim)
        received = list[bytes]()

        def on_frame(source: str, target: str, frame: bytes) -> None:
            parts = len(tap.parts)
            tap.on_frame(source, target, frame)
            if target == helper.id and len(tap.parts) > parts:
                received.append(bytes(tap.parts[-1][1].data))

        sim.network.on_frame = on_frame
        await sim.until_round(4)
        assert counted_peers(sim, AUXILIARY) == set(MEMBERS)
        assert AUXILIARY in voting_peers(sim, 0)
        assert len(received) >= 3 * len(MEMBERS)
        for codes in (np.frombuffer(data, np.uint16) for data in received):
            assert len(set(codes.tolist())) > 0.95 * len(codes)
        await finish_and_check(sim)

    run_virtual(main())


def _constant(made: Callable[[FakeTrainer, Head], Update]) -> Callable[[FakeTrainer, Head], Update]:
    def constant(trainer: FakeTrainer, head: Head) -> Update:
        update = made(trainer, head)
        update.update_N[:] = 0.05
        return update

    return constant


def test_ten_times_slower_member_is_in_every_secure_sum_and_named_in_the_wait() -> None:
    async def main() -> None:
        sim = Simulation(secure_charter(ceiling_s=5.0), seed=1)
        for number in MEMBERS:
            await sim.start(number, training_s=lambda number=number: 30.0 if number == 2 else 3.0)
        await sim.until_round(4)
        assert [counted_peers(sim, 0, number) for number in range(1, 5)] == [set(MEMBERS)] * 4
        assert not any(peer.events_of(events.RoundAborted) for peer in sim.peers.values())
        waits = {note.text for peer in sim.peers.values() for note in peer.events_of(events.Note) if note.holds_up}
        assert waits
        assert all(sim.peers[2].id in text and "inner steps" in text for text in waits)
        await finish_and_check(sim)

    run_virtual(main())


def test_run_recovers_when_the_third_member_dies_after_spending_its_update(monkeypatch: pytest.MonkeyPatch) -> None:
    """It may give nothing more to that round, and two members make no sum. A record without updates ends the round."""
    spent = track_spent_updates(monkeypatch)

    async def main() -> None:
        sim = await started(secure_charter())
        await sim.until_round(2)
        sim.on_write = lambda number: sim.kill(2) if number == 2 and sim.peers[2].store.load_spent() == 3 else None
        await wait_until(lambda: not sim.is_alive(2))
        sim.on_write, sim.reseeds_restarted_trainers = None, True
        await asyncio.sleep(20)
        assert sim.committed(0) == 2
        assert any("3 distinct members" in event.reason for event in sim.peers[0].events_of(events.RoundAborted))
        await sim.start(2)
        await wait_for_rounds_with_updates(sim, 2)
        assert spent
        assert sim.decided(0, 3).value.is_empty
        assert counted_peers(sim, 0, 4) == set(MEMBERS)
        await finish_and_check(sim)

    run_virtual(main())


def test_spent_update_repeated_after_an_empty_record_enters_no_sum(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A restarted trainer draws the same batches, and such a record leaves the base as it was."""
    spent = track_spent_updates(monkeypatch)

    async def main() -> None:
        sim = await started(secure_charter())
        sim.on_write = lambda number: sim.kill(2) if number == 2 and sim.peers[2].store.load_spent() == 1 else None
        await wait_until(lambda: not sim.is_alive(2))
        sim.on_write = lambda number: sim.kill(2) if number == 2 and sim.peers[2].store.load_record(1) else None
        update = FakeTrainer(2, lambda: 0.0).make_update(round_context(sim, 0).head).update_N
        spent.add((sim.peers[2].id, update.tobytes()))
        await sim.start(2)
        await wait_until(lambda: not sim.is_alive(2))
        assert sim.decided(2, 1).value.is_empty
        sim.on_write = None
        await sim.start(2)
        await wait_for_rounds_with_updates(sim, 2)
        assert counted_peers(sim, 0) == set(MEMBERS)
        await finish_and_check(sim)

    run_virtual(main())


def test_run_recovers_when_the_only_voter_for_a_secure_sum_is_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    """The others give that value up, and this member has no second update for the round."""
    track_spent_updates(monkeypatch)

    async def main() -> None:
        sim = await started(secure_charter())
        await sim.until_round(2)
        leader = round_context(sim, 0).ballot(1).leader
        voter, other = (peer for peer in sim.peers.values() if peer.id != leader)

        def cut_before_the_votes(source: str, target: str, frame: bytes) -> None:
            if target == other.id and b"Propose" in bytes(frame[:16]):
                sim.network.partition([other.id], [leader, voter.id])
            elif source == voter.id and b"CastVote" in bytes(frame[:16]):
                sim.network.partition([voter.id], [leader, other.id])

        sim.network.on_frame = cut_before_the_votes
        await wait_until(lambda: round_context(sim, voter.number).replica.acceptor.accepted_in(3) is not None)
        await wait_until(lambda: round_context(sim, other.number).open_round.attempt > 4)
        sim.network.on_frame = None
        sim.network.heal()
        await wait_for_rounds_with_updates(sim, 2, within_s=600)
        assert sim.decided(0, 3).value.is_empty
        assert counted_peers(sim, 0) == set(MEMBERS)
        await finish_and_check(sim)

    run_virtual(main())


def test_update_without_tokens_does_not_count_towards_a_secure_sums_minimum(monkeypatch: pytest.MonkeyPatch) -> None:
    """Everybody knows that it is zero, so each of the other two members could subtract its own update."""
    spent = track_spent_updates(monkeypatch)
    made = FakeTrainer.make_update

    async def main() -> None:
        def nothing_at_2(trainer: FakeTrainer, head: Head) -> Update:
            update = made(trainer, head)
            return Update(np.zeros_like(update.update_N), 0) if trainer is sim.trainers[2] else update

        monkeypatch.setattr(FakeTrainer, "make_update", nothing_at_2)
        sim = await started(secure_charter())
        await asyncio.sleep(30)
        assert not spent
        assert not sim.peers[0].events_of(events.RoundCommitted)
        reasons = [event.reason for peer in sim.peers.values() for event in peer.events_of(events.RoundAborted)]
        assert any("3 distinct members" in reason for reason in reasons)
        await finish_and_check(sim)

    run_virtual(main())


@LONG
def test_auxiliary_newcomer_joins_the_roster_even_if_rounds_are_very_fast() -> None:
    async def main() -> None:
        sim = Simulation(make_charter(3), seed=1)
        for number in MEMBERS:
            await sim.start(number, training_s=lambda: 0.3)
        await sim.until_round(3)
        helper = await sim.start(AUXILIARY, trains=False, dialable=False)
        await wait_for_rounds_with_updates(sim, 40)
        assert any(helper.id in event.peers for event in sim.peers[0].events_of(events.RoundCommitted))
        await finish_and_check(sim)

    run_virtual(main())


def test_rollback_to_round_0_is_refused_if_its_state_was_discarded_after_planning() -> None:
    async def main() -> None:
        sim = await started(without_older_peers(make_charter(3)))
        await sim.until_round(2)
        founder = await begin_rollback(sim)
        restart = await founder.plan(0)
        await wait_until(lambda: not any(0 in peer.store.snapshots() for peer in sim.peers.values()))
        with pytest.raises(GoneError, match="Nothing was changed"):
            await founder.deliver(sign_as_founder(sim, restart))
        await wait_for_rounds_with_updates(sim, 2)
        await finish_and_check(sim)

    run_virtual(main())


@pytest.mark.parametrize("wanted", [0, 2])
def test_a_rollback_is_on_its_voters_disk_before_the_voter_confirms_it(wanted: int) -> None:
    async def main() -> None:
        sim = await started(without_older_peers(make_charter(3)))
        await sim.until_round(4)
        founder = await begin_rollback(sim)
        restart = await founder.plan(wanted, or_earlier=True)
        voter = next(peer for peer in sim.peers.values() if peer.id in restart.peers)
        offer = wire.OfferRestart(sign_as_founder(sim, restart))
        await founder._entrance.caller.ask(voter.id, offer, wire.RestartsAre, wire.MAX_CONTROL_BYTES, 30.0)
        assert restart.round in voter.store.snapshots()
        assert load_restarts(voter.store) == (offer.document,)
        await sim.finish()

    run_virtual(main())


def test_a_voter_that_leaves_during_long_inner_steps_is_replaced_and_costs_no_step() -> None:
    async def main() -> None:
        sim = Simulation(make_charter(3), seed=1)
        for number in MEMBERS:
            await sim.start(number, training_s=lambda: 200.0)
        await sim.until_round(1)
        await asyncio.sleep(50)
        await say_goodbye(sim, 2)
        assert sim.decided(0, 2).value.is_empty
        assert voting_peers(sim, 0) == {0, 1}
        await sim.until_round(3, within_s=160)
        assert counted_peers(sim, 0, 3) == {0, 1}
        assert not sim.peers[0].events_of(events.UpdateLate)
        await finish_and_check(sim)

    run_virtual(main())


def test_a_rollback_waits_until_the_voters_of_an_old_run_are_upgraded() -> None:
    async def main() -> None:
        sim = await started(make_charter(3))
        await sim.until_round(3)
        rollback = await begin_rollback(sim, FOUNDER, 0)
        old = sim.peers[1].id
        rollback._announced = {**rollback._announced, old: replace(rollback._announced[old], release="")}
        with pytest.raises(StateError, match=f"cannot follow a rollback: {old}"):
            await rollback.plan(1, or_earlier=True)
        await finish_and_check(sim)

    run_virtual(main())


def test_a_witness_of_an_earlier_release_is_named_and_holds_a_rollback_back() -> None:
    async def main() -> None:
        witness = peer_identity(9).peer_id
        sim = await started(make_charter(3, witnesses=(witness,)))
        await sim.start_witness(9)
        await sim.until_round(3)
        rollback = await begin_rollback(sim, FOUNDER, 0)
        old = wire.Status(0, b"", 0, "bootstrap")
        assert (await rollback.plan(1, or_earlier=True)).witnesses == (witness,)
        rollback._chain.source_peers[witness] = old
        with pytest.raises(StateError, match=f"cannot follow a rollback: {witness}"):
            await rollback.plan(1, or_earlier=True)
        round_context(sim, 0).receive_status(witness, old)
        await wait_until(
            lambda: any(note.text == not_upgraded([witness]) for note in sim.peers[0].events_of(events.Note))
        )
        await finish_and_check(sim)

    run_virtual(main())


def test_a_join_of_an_earlier_release_is_told_to_upgrade() -> None:
    async def main() -> None:
        sim = await started(make_charter(3))
        await sim.until_round(1)
        ctx = round_context(sim, 0)
        with patch("swarm.round.joining.stated_release", lambda charter: ""):
            old = make_signed_join(ctx, ctx.ballot(1), None)
        with pytest.raises(ProtocolError, match="upgrade this machine"):
            await ctx.peer.caller.ask(sim.peers[1].id, wire.JoinRound(old), wire.Waiting, wire.MAX_REQUEST_BYTES, 3.0)
        await finish_and_check(sim)

    run_virtual(main())


def test_spent_update_repeated_after_a_rejected_round_enters_no_sum(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    spent = track_spent_updates(monkeypatch)

    async def main() -> None:
        sim = await started(replace(secure_charter(), quality=QualityVotes(silence="reject")))
        sim.on_write = lambda number: sim.kill(2) if number == 2 and sim.peers[2].store.load_record(1) else None
        await wait_until(lambda: not sim.is_alive(2))
        repeated = FakeTrainer(2, lambda: 0.0).make_update(round_context(sim, 0).head).update_N
        assert sim.decided(2, 1).value.is_rejected
        assert (sim.peers[2].id, repeated.tobytes()) in spent
        sim.on_write = None
        await sim.start(2)
        await wait_until(lambda: sum(peer == sim.peers[2].id for peer, _ in spent) > 1)
        await finish_and_check(sim)

    run_virtual(main())


def test_corpus_upload_without_an_auxiliary_peer_is_manual_or_refused() -> None:
    """Only runs with `round_seconds` are sure to have a server that takes it."""

    async def main(charter: Charter) -> Outcome:
        async def upload(at: Visit) -> Outcome:
            await upload_corpus(at, Mock(), sim.run_info.rules, None, outcome := Outcome())
            return outcome

        sim = await started(charter)
        await wait_for_rounds_with_updates(sim, 1)
        try:
            return await run_as_member(sim, upload)
        finally:
            await finish_and_check(sim)

    assert "copy the text to its server" in run_virtual(main(make_charter(3))).lines[0]
    with pytest.raises(NetworkError, match="no auxiliary peer of a member is online"):
        run_virtual(main(with_timed_rounds(make_charter(3))))
