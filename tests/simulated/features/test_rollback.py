"""Tests that a founder can roll a run with timed rounds back, and that every peer ends on one chain."""

import asyncio
from unittest.mock import patch

import numpy as np
import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.restarts import ballot_term
from swarm.charter import epochs, proposal
from swarm.charter.revocation import Revocation, SignedRevocation
from swarm.errors import NetworkError, StateError
from swarm.node.training.update_states import TAKEN_BACK
from swarm.observer.model_download import ModelDownload
from swarm.observer.rollback import GoneError
from swarm.round.acceptor import Acceptor
from swarm.round.polling import receive_documents
from swarm.storage.history import bytes_needed_to_vote
from swarm.storage.restorer import Restorer
from swarm.sync.download_file import Target
from tests.long import LAB, LONG
from tests.simulated.chaos import invariants
from tests.simulated.chaos.interrupt import say_goodbye
from tests.simulated.features.helpers import assert_all_follow_restart, start_auxiliary
from tests.simulated.steering import FOUNDER, OTHER_FOUNDER, begin_rollback, make_caller, roll_back, sign_as_founder
from tests.simulated.swarm_helpers import ROUND_S, counted_peers, round_context, run_more_rounds, voting_peers
from tests.simulation import MEMBER_KEYS, FakeTrainer, Simulation, make_charter, peer_identity, with_timed_rounds


async def long_run(trainers: int, rounds: int = 20, round_s: float = ROUND_S) -> Simulation:
    """Only the auxiliary peer, number 0, can restore round 6 by then."""
    sim = Simulation(with_timed_rounds(make_charter(1, ceiling_s=10.0), round_s))
    await start_auxiliary(sim)
    for number in range(1, trainers + 1):
        await sim.start(number)
    await sim.until_round(rounds, within_s=2 * rounds * round_s + 60)
    return sim


def govern(sim: Simulation, document: proposal.Document) -> None:
    ctx = round_context(sim, 0)
    assert receive_documents(ctx, [epochs.encode(proposal.add_signature(document, ctx.run.rules, MEMBER_KEYS[0]))])


def ban(sim: Simulation, number: int) -> None:
    peer = sim.peers[number].id
    govern(sim, SignedRevocation(revocation=Revocation(run_id=sim.run_info.id, key=peer, peer=peer, reason="broken")))


@LONG
def test_rollback_succeeds_while_half_of_the_peers_are_offline(monkeypatch: pytest.MonkeyPatch) -> None:
    fresh = set[FakeTrainer]()
    begin = FakeTrainer.begin

    def watched(trainer: FakeTrainer, *given: object, keeps_steps: bool = False, is_fresh: bool = False) -> object:
        fresh.update([trainer] if is_fresh and not keeps_steps else [])
        return begin(trainer, *given, keeps_steps=keeps_steps, is_fresh=is_fresh)

    monkeypatch.setattr(FakeTrainer, "begin", watched)

    async def main() -> None:
        sim = await long_run(4)
        asleep = voting_peers(sim, 0) - {0}
        for number in asleep:
            sim.kill(number)
        old = sim.decided(0, 6).value.state_digest
        restart = await roll_back(sim, 8, or_earlier=True)
        assert (restart.round, restart.peers, restart.undoes) == (6, (sim.peers[0].id,), 14)
        assert sim.decided(0, 7).value.base_digest == old
        # The offline peers are a quorum of the old committee, and continue by themselves.
        sim.network.partition(
            [sim.peers[n].id for n in asleep], [p.id for n, p in sim.peers.items() if n not in asleep]
        )
        for number in asleep:
            await sim.start(number)
        await sim.until_round(23, *asleep)
        sim.network.heal()
        await assert_all_follow_restart(sim, restart)
        for peer in sim.peers.values():
            reported = [(event.round, event.founders) for event in peer.events_of(events.RolledBack)]
            assert reported == [(6, (MEMBER_KEYS[0].peer_id,))]
        assert fresh == set(sim.trainers.values())
        invariants.check_bugs(sim)
        invariants.check_replay(sim, invariants.check_records(sim))

    run_virtual(main())


@LONG
def test_peer_stopped_while_catching_up_requests_no_rolled_back_state() -> None:
    async def main() -> None:
        sim = await long_run(4)
        (late, *_) = {1, 2, 3, 4} - voting_peers(sim, 0)
        sim.kill(late)
        head = sim.committed(late)
        await sim.until_round(head + 2, 0)
        for number in (head + 1, head + 2):  # it had verified these records, and had not got their results
            await sim.peers[late].store.save_record(number, sim.peers[0].store.load_record(number))
        lost = {sim.decided(0, number).value.state_digest for number in (head + 1, head + 2)}
        restart = await roll_back(sim, 8, or_earlier=True)
        await sim.until_round(head + 5, 0)
        with patch("swarm.sync.catchup.Target", wraps=Target) as wanted:
            await sim.start(late)
            await assert_all_follow_restart(sim, restart)
        downloaded = {call.args[1] for call in wanted.call_args_list}
        assert downloaded
        assert not downloaded & lost

    run_virtual(main())


def test_no_update_made_on_a_rolled_back_base_is_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    """After one lost round the head is near enough for late updates to be carried."""
    made = FakeTrainer.make_update
    is_first_time = [True]

    def only_from_lost_bases(trainer: FakeTrainer, head: object) -> object:
        update = made(trainer, head)
        is_spoilt = head.state_digest.hex() != head.rules.charter.model.state_digest
        update.update_N[:] *= is_spoilt or (head.round == 3 and is_first_time[0])
        return update

    monkeypatch.setattr(FakeTrainer, "make_update", only_from_lost_bases)

    async def main() -> None:
        sim = await long_run(2, rounds=4)
        await asyncio.sleep(ROUND_S / 2)
        assert not np.array_equal(round_context(sim, 0).head.base_N[:], sim.initial_weights())
        is_first_time[0] = False
        restart = await roll_back(sim, 3)
        await run_more_rounds(sim, 3)
        assert np.array_equal(round_context(sim, 0).head.base_N[:], sim.initial_weights())
        assert all(TAKEN_BACK in [late.reason for late in sim.peers[n].events_of(events.UpdateLate)] for n in (1, 2))
        await assert_all_follow_restart(sim, restart)

    run_virtual(main())


def test_only_sound_states_are_offered_and_exported() -> None:
    async def main() -> None:
        sim = await long_run(1, rounds=26)
        sim.kill(1)
        store = sim.peers[0].store
        store.load_snapshot(12)[0][7] += 1
        founder = await begin_rollback(sim)
        rounds = [past.round for past in await founder.states()]
        assert rounds == [0, 6, *range(18, 26)]
        assert any("round 12 is damaged" in note.text for note in sim.peers[0].events_of(events.Note))
        assert founder.figures([6])[6].tokens == 1000 * sum(len(counted_peers(sim, 0, n)) for n in range(1, 7))
        with pytest.raises(StateError, match=r"restore round 12. The nearest: --round 6, --round 18. Nothing"):
            await founder.plan(12)
        with pytest.raises(StateError, match=r"stands at round 26.*nearest: --round 25"):
            await founder.plan(40, or_earlier=True)
        download = ModelDownload(sim.run_info, make_caller(sim, OTHER_FOUNDER), print)
        await download.query_peers([sim.peers[0].id], 0)
        assert np.array_equal((await download.fetch(6)).base_N[:], store.load_snapshot(6)[0])
        restart = await founder.plan(6)
        store.load_snapshot(6)[0][7] += 1
        with pytest.raises(GoneError, match="Nothing was changed"):
            await founder.deliver(sign_as_founder(sim, restart))
        assert (round_context(sim, 0).voter_set.term, sim.committed(0)) == (0, 26)
        await sim.finish()

    run_virtual(main())


def test_later_signer_delivers_a_rollback_unless_it_would_suspend_a_new_amendment() -> None:
    async def main() -> None:
        sim = await long_run(1, rounds=5)
        stale = await (await begin_rollback(sim)).plan(0)
        longer = replace(sim.charter, run=replace(sim.charter.run, expires=sim.charter.run.expires + 1))
        govern(sim, proposal.next_epoch(sim.run_info.rules, longer, "more days", from_round=6))
        await run_more_rounds(sim, 2)
        with pytest.raises(StateError, match=r"epoch 1 .* Nothing was changed"):
            await (await begin_rollback(sim, OTHER_FOUNDER)).deliver(sign_as_founder(sim, stale))
        restart = await (await begin_rollback(sim)).plan(0)
        await run_more_rounds(sim, 2)
        assert await (await begin_rollback(sim, OTHER_FOUNDER)).deliver(sign_as_founder(sim, restart)) == 1
        assert round_context(sim, 0).head.rules.epoch == 1
        await assert_all_follow_restart(sim, restart)

    run_virtual(main())


@LONG
def test_bans_and_amendments_outlast_two_rollbacks_and_a_restart_of_all_peers() -> None:
    async def main() -> None:
        sim = await long_run(3, rounds=14)
        banned = min(voting_peers(sim, 0) - {0})
        ban(sim, banned)
        longer = replace(sim.charter, run=replace(sim.charter.run, expires=sim.charter.run.expires + 1))
        govern(sim, proposal.next_epoch(sim.run_info.rules, longer, "more days", from_round=16))
        await sim.until_round(18, 0)
        sim.kill(banned)
        in_force = round_context(sim, 0).head.rules.in_force
        assert in_force.epoch == 1
        assert in_force.revocations
        await roll_back(sim, 12)
        assert round_context(sim, 0).head.rules.in_force == in_force
        with pytest.raises(StateError, match="rollback to round 12 has given up the earlier round 17 for good"):
            await (await begin_rollback(sim)).plan(17)
        restart = await roll_back(sim, 0)
        assert restart.term == 2
        for number in set(sim.peers) - {banned}:
            sim.kill(number)
        await start_auxiliary(sim)
        for number in {1, 2, 3, 4} - {banned}:
            await sim.start(number)
        await assert_all_follow_restart(sim, restart)
        assert round_context(sim, 4).head.rules.in_force == in_force
        assert sim.committed(0) < 16

    run_virtual(main())


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_voter_that_stops_with_the_restart_on_disk_keeps_its_state(
    is_killed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the voter has the initial state, which a third checkpoint replaces at a clean stop or before a kill."""
    begin_term = Acceptor.begin_term
    prepare = Restorer.prepare
    is_reached = asyncio.Event()

    async def held_up(acceptor: Acceptor, *given: int) -> None:
        if not is_reached.is_set():
            is_reached.set()
            await asyncio.Event().wait()
        await begin_term(acceptor, *given)

    async def main() -> None:
        sim = Simulation(with_timed_rounds(make_charter(1, ceiling_s=10.0), ROUND_S))
        voter = await sim.start(0)
        await sim.until_round(8)
        assert voter.store.snapshots() == [6, 0]

        async def then_replaced(restorer: Restorer, number: int, record: bytes) -> bool:
            is_restored = await prepare(restorer, number, record)
            if is_killed and not is_reached.is_set():
                voter.engine.checkpoints.queue_head(voter.engine.head)
            return is_restored

        monkeypatch.setattr(Acceptor, "begin_term", held_up)
        monkeypatch.setattr(Restorer, "prepare", then_replaced)
        founder = await begin_rollback(sim)
        restart = await founder.plan(0)
        delivery = asyncio.create_task(founder.deliver(sign_as_founder(sim, restart)))
        await is_reached.wait()
        assert voter.store.load_restarts()
        if is_killed:
            sim.kill(0)
        else:
            await say_goodbye(sim, 0)
        with pytest.raises(NetworkError, match="did not answer"):
            await delivery
        await sim.start(0)
        await assert_all_follow_restart(sim, restart)

    run_virtual(main())


def test_a_banned_peer_is_no_voter_even_if_only_it_has_the_state() -> None:
    async def main() -> None:
        sim = await long_run(2, rounds=3)
        await start_auxiliary(sim, 3)
        await run_more_rounds(sim, 2)
        sim.kill(0)
        founder = await begin_rollback(sim, through=1)
        restart = await founder.plan(4)
        assert restart.peers == (sim.peers[3].id,)
        revocation = Revocation(run_id=sim.run_info.id, key=restart.peers[0], peer=restart.peers[0], reason="broken")
        document = proposal.add_signature(SignedRevocation(revocation=revocation), sim.run_info.rules, MEMBER_KEYS[0])
        round_context(sim, 1).replica.rulebook.document_store.hold([epochs.encode(document)])
        await founder.refresh()
        with pytest.raises(NetworkError, match="away or banned"):
            await founder.deliver(sign_as_founder(sim, restart))
        assert sim.peers[3].id not in (await founder.plan(4)).peers
        await sim.finish()

    run_virtual(main())


@pytest.mark.parametrize("wanted", [(0, 3), pytest.param((3, 0), marks=LAB)])
def test_one_of_two_simultaneous_rollbacks_wins_and_the_other_reports_it(wanted: tuple[int, int]) -> None:
    async def main() -> None:
        sim = await long_run(2, rounds=5)
        founders = [await begin_rollback(sim, FOUNDER), await begin_rollback(sim, OTHER_FOUNDER)]
        plans = [await founder.plan(number) for founder, number in zip(founders, wanted, strict=True)]
        deliveries = (
            founder.deliver(sign_as_founder(sim, plan)) for founder, plan in zip(founders, plans, strict=True)
        )
        ends = await asyncio.gather(*deliveries, return_exceptions=True)
        (winner,) = (plan for plan, end in zip(plans, ends, strict=True) if isinstance(end, int))
        (refusal,) = (str(end) for end in ends if isinstance(end, StateError))
        assert f"another rollback has won (term 1): the run resumes after round {winner.round}" in refusal
        await assert_all_follow_restart(sim, winner)

    run_virtual(main())


@LONG
@pytest.mark.parametrize("deeper_wins", [False, pytest.param(True, marks=LAB)])
def test_two_rollbacks_on_both_sides_of_a_partition_end_in_one_model(deeper_wins: bool) -> None:
    async def main() -> None:
        sim = await long_run(2, rounds=2)
        await start_auxiliary(sim, 3)
        await sim.until_round(10)
        ids = {number: peer_identity(number).peer_id for number in (*sim.peers, FOUNDER, OTHER_FOUNDER)}
        sim.network.partition([ids[0], ids[1], ids[FOUNDER]], [ids[2], ids[3], ids[OTHER_FOUNDER]])
        here = await begin_rollback(sim)
        there = await begin_rollback(sim, OTHER_FOUNDER, through=3)
        deep = await here.plan(0)
        shallow = await there.plan(8)
        while (ballot_term(sim.run_info, deep) > ballot_term(sim.run_info, shallow)) != deeper_wins:
            deep = replace(deep, undoes=deep.undoes + 1)  # another digest
        await asyncio.gather(here.deliver(sign_as_founder(sim, deep)), there.deliver(sign_as_founder(sim, shallow)))
        await asyncio.sleep(3 * ROUND_S)
        sim.network.heal()
        winner = deep if deeper_wins else shallow
        await assert_all_follow_restart(sim, winner)
        assert {peer.events_of(events.RolledBack)[-1].round for peer in sim.peers.values()} == {winner.round}

    run_virtual(main())


@LONG
@pytest.mark.parametrize("trainers", [7, pytest.param(24, marks=LAB)])
def test_more_peers_than_a_source_serves_at_once_all_download_the_old_state(trainers: int) -> None:
    async def main() -> None:
        sim = await long_run(1, rounds=19, round_s=40.0)
        for number in range(2, trainers + 1):
            await sim.start(number)
        await sim.until_round(21)
        restart = await roll_back(sim, 6)
        await assert_all_follow_restart(sim, restart)
        assert sim.committed(0) <= 6 + 4

    run_virtual(main())


@LONG
def test_a_full_disk_costs_old_checkpoints_and_no_round() -> None:
    async def main() -> None:
        sim = Simulation(with_timed_rounds(make_charter(1, ceiling_s=10.0), ROUND_S))
        store = sim._machine(0).store
        size_bytes = sim.run_info.state_bytes
        disk = {"states": 100}

        def free_bytes() -> int:
            return bytes_needed_to_vote(sim.run_info) + (disk["states"] - len(store.snapshots())) * size_bytes

        await start_auxiliary(sim, free_bytes=free_bytes)
        await sim.start(1)
        await sim.until_round(25)
        assert store.snapshots() == [24, 18, 12, 6, 0]
        disk["states"] = 5
        await run_more_rounds(sim, 2)
        assert [(event.rounds, event.left) for event in sim.peers[0].events_of(events.CheckpointsGivenUp)] == [
            ((6,), 4)
        ]
        disk["states"] = 100
        await sim.until_round(32)
        assert store.snapshots() == [30, 24, 18, 12, 0]
        await sim.finish()
        sim.check()

    run_virtual(main())


@LONG
def test_small_budget_keeps_hourly_checkpoints_and_the_last_before_damage(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarm.storage.checkpoint_ranking.HOUR_S", 2 * ROUND_S)
    monkeypatch.setattr(
        "swarm.round.joining._held_out", lambda ctx, _: (9.0 if ctx.head.round > 6 else 5 - ctx.head.round / 9, 0)
    )

    async def main() -> None:
        sim = Simulation(with_timed_rounds(make_charter(1, ceiling_s=10.0), ROUND_S))
        await start_auxiliary(sim, states=4)
        await sim.start(1)
        await sim.until_round(17)
        await asyncio.sleep(ROUND_S - 0.5)
        assert sim.peers[0].store.snapshots() == [16, 14, 12, 10, 8, 6, 0]
        await sim.until_round(21)
        assert sim.peers[0].store.snapshots() == [20, 18, 16, 14, 12, 6, 0]
        found = (await begin_rollback(sim)).figures([6, 12])
        assert (found[6].held_out, found[12].held_out) == pytest.approx((5 - 6 / 9, 9.0))
        await sim.finish()

    run_virtual(main())


@LONG
def test_run_of_members_with_a_witness_rolls_back() -> None:
    async def main() -> None:
        sim = Simulation(
            with_timed_rounds(make_charter(3, witnesses=(peer_identity(9).peer_id,)), ROUND_S, kind="majority")
        )
        await sim.start_witness(9)
        for number in range(3):
            await sim.start(number)
        await sim.until_round(4)
        restart = await roll_back(sim, 1)
        assert restart.witnesses == (sim.peers.pop(9).id,)
        await assert_all_follow_restart(sim, restart)
        assert voting_peers(sim, 0) == {0, 1, 2}

    run_virtual(main())
