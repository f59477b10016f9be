"""Tests that a founder can roll a run with timed rounds back, and that every peer ends on one chain.

A rollback is a restart: a document in which the founders name an earlier record and the peers that vote after it. It
begins a new term. The founder's client first plans it, by asking which old states peers can restore, and then delivers
it. Peers take a checkpoint every six rounds. Peer 0 is the run's auxiliary peer, which also keeps older ones.
"""

import asyncio
from unittest.mock import patch

import numpy as np
import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.restarts import ballot_term
from swarm.charter import epochs, proposal
from swarm.charter.restart import Restart
from swarm.charter.revocation import Revocation, SignedRevocation
from swarm.errors import NetworkError, StateError
from swarm.node.training.interface import Update
from swarm.node.training.update_states import TAKEN_BACK
from swarm.observer.model_download import ModelDownload
from swarm.observer.rollback import GoneError
from swarm.round.monitoring.polling import receive_documents
from swarm.round.votes.acceptor import Acceptor
from swarm.storage.head import Head
from swarm.storage.history import bytes_needed_to_vote
from swarm.storage.restorer import Restorer
from swarm.sync.download_file import Target
from tests.charters import consortium_charter
from tests.long import LAB, LONG
from tests.simulated.chaos import invariants
from tests.simulated.chaos.interrupt import say_goodbye
from tests.simulated.features.helpers import (
    ONE_CHUNK,
    SHORT_ROUND_S,
    assert_all_follow_restart,
    small_public_charter,
    start_auxiliary,
)
from tests.simulated.steering import FOUNDER, OTHER_FOUNDER, begin_rollback, make_caller, roll_back, sign_as_founder
from tests.simulated.swarm_helpers import counted_peers, round_context, run_more_rounds, voting_peers
from tests.simulation import MEMBER_KEYS, FakeTrainer, Simulation, peer_identity


async def start_run(*, trainers: int, rounds: int, round_s: float = SHORT_ROUND_S, chunks: int = 1) -> Simulation:
    """Start the auxiliary peer and some trainers, and wait for `rounds` rounds."""
    sim = Simulation(small_public_charter(round_s, chunks))
    await start_auxiliary(sim)
    for number in range(1, trainers + 1):
        await sim.start(number)
    await sim.until_round(rounds, within_s=2 * rounds * round_s + 60)
    return sim


def sign_document(sim: Simulation, document: proposal.Document) -> bytes:
    return epochs.encode(proposal.add_signature(document, round_context(sim, 0).run.rules, MEMBER_KEYS[0]))


def sign_ban(sim: Simulation, number: int) -> bytes:
    peer = sim.peers[number].id
    revocation = Revocation(run_id=sim.run_info.id, key=peer, peer=peer, reason="broken")
    return sign_document(sim, SignedRevocation(revocation=revocation))


def amend_expiry(sim: Simulation, *, from_round: int) -> None:
    """Give peer 0 an amendment, which begins epoch 1."""
    longer = replace(sim.charter, run=replace(sim.charter.run, expires=sim.charter.run.expires + 1))
    amendment = proposal.next_epoch(sim.run_info.rules, longer, "more days", from_round=from_round)
    assert receive_documents(round_context(sim, 0), [sign_document(sim, amendment)])


def damage_checkpoint(sim: Simulation, round_number: int) -> None:
    base_N = sim.peers[0].store.load_snapshot(round_number)[0]
    base_N[7] += 1


@LONG
def test_rollback_succeeds_while_half_of_the_peers_are_offline(monkeypatch: pytest.MonkeyPatch) -> None:
    reset_trainers = set[FakeTrainer]()
    real_begin = FakeTrainer.begin

    def begin(trainer: FakeTrainer, *args: object, keeps_steps: bool = False, is_fresh: bool = False) -> object:
        if is_fresh and not keeps_steps:
            reset_trainers.add(trainer)
        return real_begin(trainer, *args, keeps_steps=keeps_steps, is_fresh=is_fresh)

    monkeypatch.setattr(FakeTrainer, "begin", begin)

    async def main() -> None:
        sim = await start_run(trainers=4, rounds=20)
        offline = voting_peers(sim, 0) - {0}
        for number in offline:
            sim.kill(number)
        digest_after_round_6 = sim.decided(0, 6).value.state_digest

        restart = await roll_back(sim, 8, or_earlier=True)

        assert restart.round == 6
        assert restart.undoes == 20 - 6
        assert restart.peers == (sim.peers[0].id,)
        assert sim.decided(0, 7).value.base_digest == digest_after_round_6

        # The offline peers are a quorum of the old committee, and at first continue the old chain by themselves.
        offline_ids = [sim.peers[number].id for number in offline]
        sim.network.partition(offline_ids, [peer.id for peer in sim.peers.values() if peer.id not in offline_ids])
        for number in offline:
            await sim.start(number)
        await sim.until_round(23, *offline)
        sim.network.heal()

        await assert_all_follow_restart(sim, restart)
        for peer in sim.peers.values():
            (event,) = peer.events_of(events.RolledBack)
            assert event.round == 6
            assert event.founders == (MEMBER_KEYS[0].peer_id,)
        assert reset_trainers == set(sim.trainers.values())
        invariants.check_bugs(sim)
        invariants.check_replay(sim, invariants.check_records(sim))

    run_virtual(main())


@LONG
def test_peer_stopped_while_catching_up_requests_no_rolled_back_state() -> None:
    async def main() -> None:
        # A peer has saved the records of two more rounds, but was stopped before it got their results.
        sim = await start_run(trainers=3, rounds=20)
        stopped = min({1, 2, 3} - voting_peers(sim, 0))
        sim.kill(stopped)
        head_round = sim.committed(stopped)
        await sim.until_round(head_round + 2, 0)
        abandoned_digests = set[bytes]()
        for round_number in (head_round + 1, head_round + 2):
            await sim.peers[stopped].store.save_record(round_number, sim.peers[0].store.load_record(round_number))
            abandoned_digests.add(sim.decided(0, round_number).value.state_digest)

        restart = await roll_back(sim, 8, or_earlier=True)
        await sim.until_round(head_round + 5, 0)
        with patch("swarm.sync.catchup.Target", wraps=Target) as download_target:
            await sim.start(stopped)
            await assert_all_follow_restart(sim, restart)

        requested_digests = {Target(*call.args).state_digest for call in download_target.call_args_list}
        assert requested_digests
        assert requested_digests.isdisjoint(abandoned_digests)

    run_virtual(main())


def test_no_update_made_on_a_rolled_back_base_is_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    """After one lost round, the head is near enough that a late update would normally be carried into the next round.

    All updates are zero, except for those of the first round 4, and those that are made on its result.
    """
    make_random_update = FakeTrainer.make_update
    has_rolled_back = False

    def make_update(trainer: FakeTrainer, head: Head) -> Update:
        update = make_random_update(trainer, head)
        is_for_first_round_4 = head.round == 3 and not has_rolled_back
        is_on_changed_base = head.state_digest.hex() != head.rules.charter.model.state_digest
        if not (is_for_first_round_4 or is_on_changed_base):
            update.update_N[:] *= 0
        return update

    monkeypatch.setattr(FakeTrainer, "make_update", make_update)

    async def main() -> None:
        nonlocal has_rolled_back
        sim = await start_run(trainers=2, rounds=4)
        await asyncio.sleep(SHORT_ROUND_S / 2)
        assert not np.array_equal(round_context(sim, 0).head.base_N[:], sim.initial_weights())

        has_rolled_back = True
        restart = await roll_back(sim, 3)
        await run_more_rounds(sim, 3)

        assert np.array_equal(round_context(sim, 0).head.base_N[:], sim.initial_weights())
        for number in (1, 2):
            assert TAKEN_BACK in [event.reason for event in sim.peers[number].events_of(events.UpdateLate)]
        await assert_all_follow_restart(sim, restart)

    run_virtual(main())


def test_only_sound_states_are_offered_and_exported() -> None:
    async def main() -> None:
        sim = await start_run(trainers=1, rounds=26, chunks=2)
        sim.kill(1)
        server = sim.peers[0]
        damage_checkpoint(sim, 12)

        # The offer has the intact checkpoints, and the recent rounds that can be replayed.
        client = await begin_rollback(sim)
        assert [state.round for state in await client.states()] == [0, 6, *range(18, 26)]
        assert any("round 12 is damaged" in note.text for note in server.events_of(events.Note))
        updates_until_round_6 = sum(len(counted_peers(sim, 0, round_number)) for round_number in range(1, 7))
        assert client.figures([6])[6].tokens == 1000 * updates_until_round_6

        # Other rounds are refused, with the nearest alternatives.
        with pytest.raises(StateError, match=r"restore round 12. The nearest: --round 6, --round 18. Nothing"):
            await client.plan(12)
        with pytest.raises(StateError, match=r"stands at round 26.*nearest: --round 25"):
            await client.plan(40, or_earlier=True)

        # An offered state can be exported.
        download = ModelDownload(sim.run_info, make_caller(sim, OTHER_FOUNDER), report=print)
        await download.query_peers([server.id], announced_round=0)
        assert np.array_equal((await download.fetch(6)).base_N[:], server.store.load_snapshot(6)[0])

        # If a state is damaged between planning and delivery, the run stays as it is.
        restart = await client.plan(6)
        damage_checkpoint(sim, 6)
        with pytest.raises(GoneError, match="Nothing was changed"):
            await client.deliver(sign_as_founder(sim, restart))
        assert round_context(sim, 0).voter_set.term == 0
        assert sim.committed(0) == 26
        await sim.finish()

    run_virtual(main())


def test_later_signer_delivers_a_rollback_unless_it_would_suspend_a_new_amendment() -> None:
    async def plan(sim: Simulation) -> Restart:
        client = await begin_rollback(sim)
        return await client.plan(0)

    async def deliver_as_other_founder(sim: Simulation, restart: Restart) -> int:
        client = await begin_rollback(sim, OTHER_FOUNDER)
        return await client.deliver(sign_as_founder(sim, restart))

    async def main() -> None:
        sim = await start_run(trainers=1, rounds=5)
        planned_before_amendment = await plan(sim)
        amend_expiry(sim, from_round=6)
        await run_more_rounds(sim, 2)
        with pytest.raises(StateError, match=r"epoch 1 .* Nothing was changed"):
            await deliver_as_other_founder(sim, planned_before_amendment)

        planned_after_amendment = await plan(sim)
        await run_more_rounds(sim, 2)
        new_head_round = await deliver_as_other_founder(sim, planned_after_amendment)

        assert new_head_round == 1
        assert round_context(sim, 0).head.rules.epoch == 1
        await assert_all_follow_restart(sim, planned_after_amendment)

    run_virtual(main())


@LONG
def test_bans_and_amendments_outlast_two_rollbacks_and_a_restart_of_all_peers() -> None:
    async def main() -> None:
        sim = await start_run(trainers=3, rounds=14)
        banned = min(voting_peers(sim, 0) - {0})
        assert receive_documents(round_context(sim, 0), [sign_ban(sim, banned)])
        amend_expiry(sim, from_round=16)
        await sim.until_round(18, 0)
        sim.kill(banned)
        rules = round_context(sim, 0).head.rules.in_force
        assert rules.epoch == 1
        assert rules.revocations

        await roll_back(sim, 12)
        assert round_context(sim, 0).head.rules.in_force == rules
        client = await begin_rollback(sim)
        with pytest.raises(StateError, match="rollback to round 12 has given up the earlier round 17 for good"):
            await client.plan(17)

        restart = await roll_back(sim, 0)
        assert restart.term == 2

        # All peers start again, and peer 4 is new.
        for number in set(sim.peers) - {banned}:
            sim.kill(number)
        await start_auxiliary(sim)
        for number in {1, 2, 3, 4} - {banned}:
            await sim.start(number)
        await assert_all_follow_restart(sim, restart)
        assert round_context(sim, 4).head.rules.in_force == rules
        assert sim.committed(0) < 16  # the amendment applies although its first round has not come again

    run_virtual(main())


@pytest.mark.parametrize("is_killed", [False, True], ids=["clean stop", "kill"])
def test_a_voter_that_stops_with_the_restart_on_disk_keeps_its_state(
    is_killed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The only peer stops in the middle of a rollback to round 0.

    It keeps two checkpoints, of rounds 0 and 6. A third, which it writes at a clean stop or just before the kill, must
    not displace the one that the rollback needs.
    """
    sim = Simulation(small_public_charter())
    real_begin_term = Acceptor.begin_term
    real_prepare = Restorer.prepare
    is_stuck = asyncio.Event()

    async def get_stuck_the_first_time(acceptor: Acceptor, *args: int) -> None:
        if not is_stuck.is_set():
            is_stuck.set()
            await asyncio.Event().wait()
        await real_begin_term(acceptor, *args)

    async def prepare_and_queue_checkpoint(restorer: Restorer, round_number: int, record: bytes) -> bool:
        is_restored = await real_prepare(restorer, round_number, record)
        if is_killed and not is_stuck.is_set():
            engine = sim.peers[0].engine
            engine.checkpoints.queue_head(engine.head)
        return is_restored

    async def main() -> None:
        voter = await sim.start(0)
        await sim.until_round(8)
        assert voter.store.snapshots() == [6, 0]

        monkeypatch.setattr(Acceptor, "begin_term", get_stuck_the_first_time)
        monkeypatch.setattr(Restorer, "prepare", prepare_and_queue_checkpoint)
        client = await begin_rollback(sim)
        restart = await client.plan(0)
        delivery = asyncio.create_task(client.deliver(sign_as_founder(sim, restart)))
        await is_stuck.wait()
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
        sim = await start_run(trainers=2, rounds=3)
        await start_auxiliary(sim, number=3)
        second_server = sim.peers[3].id
        await run_more_rounds(sim, 2)
        sim.kill(0)
        client = await begin_rollback(sim, through=1)
        restart = await client.plan(4)
        assert restart.peers == (second_server,)

        round_context(sim, 1).replica.rulebook.document_store.put_first([sign_ban(sim, 3)])
        await client.refresh()

        with pytest.raises(NetworkError, match="away or banned"):
            await client.deliver(sign_as_founder(sim, restart))
        assert second_server not in (await client.plan(4)).peers
        await sim.finish()

    run_virtual(main())


@pytest.mark.parametrize(("first_round", "second_round"), [(0, 3), pytest.param(3, 0, marks=LAB)])
def test_one_of_two_simultaneous_rollbacks_wins_and_the_other_reports_it(first_round: int, second_round: int) -> None:
    async def main() -> None:
        sim = await start_run(trainers=2, rounds=5)
        first_client = await begin_rollback(sim, FOUNDER)
        second_client = await begin_rollback(sim, OTHER_FOUNDER)
        restarts = [await first_client.plan(first_round), await second_client.plan(second_round)]

        outcomes = await asyncio.gather(
            first_client.deliver(sign_as_founder(sim, restarts[0])),
            second_client.deliver(sign_as_founder(sim, restarts[1])),
            return_exceptions=True,
        )

        # A successful delivery returns the new head's round.
        (winner,) = [restart for restart, outcome in zip(restarts, outcomes, strict=True) if isinstance(outcome, int)]
        (error,) = [outcome for outcome in outcomes if isinstance(outcome, StateError)]
        assert f"another rollback has won (term 1): the run resumes after round {winner.round}" in str(error)
        await assert_all_follow_restart(sim, winner)

    run_virtual(main())


@LONG
@pytest.mark.parametrize("deeper_wins", [False, pytest.param(True, marks=LAB)])
def test_two_rollbacks_on_both_sides_of_a_partition_end_in_one_model(deeper_wins: bool) -> None:
    async def main() -> None:
        sim = await start_run(trainers=2, rounds=2)
        await start_auxiliary(sim, number=3)
        await sim.until_round(10)
        sim.network.partition(
            [peer_identity(number).peer_id for number in (0, 1, FOUNDER)],
            [peer_identity(number).peer_id for number in (2, 3, OTHER_FOUNDER)],
        )
        first_client = await begin_rollback(sim, FOUNDER, through=0)
        second_client = await begin_rollback(sim, OTHER_FOUNDER, through=3)
        deep = await first_client.plan(0)
        shallow = await second_client.plan(8)
        # Two restarts of one term are ranked by their digests. Vary one until the ranking suits this case.
        while (ballot_term(sim.run_info, deep) > ballot_term(sim.run_info, shallow)) != deeper_wins:
            deep = replace(deep, undoes=deep.undoes + 1)

        await asyncio.gather(
            first_client.deliver(sign_as_founder(sim, deep)), second_client.deliver(sign_as_founder(sim, shallow))
        )
        await asyncio.sleep(3 * SHORT_ROUND_S)
        sim.network.heal()

        winner = deep if deeper_wins else shallow
        await assert_all_follow_restart(sim, winner)
        assert {peer.events_of(events.RolledBack)[-1].round for peer in sim.peers.values()} == {winner.round}

    run_virtual(main())


@LONG
@pytest.mark.parametrize("trainers", [7, pytest.param(24, marks=LAB)])
def test_more_peers_than_a_source_serves_at_once_all_download_the_old_state(trainers: int) -> None:
    async def main() -> None:
        sim = await start_run(trainers=1, rounds=19, round_s=40.0, chunks=2)
        for number in range(2, trainers + 1):
            await sim.start(number)
        await sim.until_round(21)

        restart = await roll_back(sim, 6)

        await assert_all_follow_restart(sim, restart)
        assert sim.committed(0) <= restart.round + 4

    run_virtual(main())


@LONG
def test_a_full_disk_costs_old_checkpoints_and_no_round() -> None:
    sim = Simulation(small_public_charter())
    store = sim._machine(0).store
    capacity_in_states = 100

    def free_bytes() -> int:
        free_states = capacity_in_states - len(store.snapshots())
        return bytes_needed_to_vote(sim.run_info) + free_states * sim.run_info.state_bytes

    async def main() -> None:
        nonlocal capacity_in_states
        await start_auxiliary(sim, free_bytes=free_bytes)
        await sim.start(1)
        await sim.until_round(25)
        assert store.snapshots() == [24, 18, 12, 6, 0]

        # The disk has no space for the next checkpoint.
        capacity_in_states = 5
        await run_more_rounds(sim, 2)
        (given_up,) = sim.peers[0].events_of(events.CheckpointsGivenUp)
        assert given_up.rounds == (6,)
        assert given_up.left == 4

        capacity_in_states = 100
        await sim.until_round(32)
        assert store.snapshots() == [30, 24, 18, 12, 0]
        await sim.finish()
        sim.check()

    run_virtual(main())


@LONG
def test_small_budget_keeps_hourly_checkpoints_and_the_last_before_damage(monkeypatch: pytest.MonkeyPatch) -> None:
    """An hour lasts two rounds here, and the held-out loss jumps after round 6."""

    def loss_at(round_number: int) -> float:
        return 9.0 if round_number > 6 else 5 - round_number / 9

    score_age = 0
    monkeypatch.setattr("swarm.storage.checkpoint_ranking.HOUR_S", 2 * SHORT_ROUND_S)
    monkeypatch.setattr("swarm.round.attempts.joining._held_out", lambda ctx, _: (loss_at(ctx.head.round), score_age))

    async def main() -> None:
        sim = Simulation(small_public_charter())
        await start_auxiliary(sim, states=4)
        await sim.start(1)
        await sim.until_round(17)
        await asyncio.sleep(SHORT_ROUND_S - 0.5)
        assert sim.peers[0].store.snapshots() == [16, 14, 12, 10, 8, 6, 0]

        await sim.until_round(21)
        assert sim.peers[0].store.snapshots() == [20, 18, 16, 14, 12, 6, 0]

        figures = (await begin_rollback(sim)).figures([6, 12])
        assert figures[6].held_out == pytest.approx(loss_at(6))
        assert figures[12].held_out == pytest.approx(loss_at(12))
        await sim.finish()

    run_virtual(main())


@LONG
def test_run_of_members_with_a_witness_rolls_back() -> None:
    """A witness is a voter without a model."""

    async def main() -> None:
        witness = peer_identity(9).peer_id
        sim = Simulation(consortium_charter(genesis=3, round_s=SHORT_ROUND_S, witnesses=(witness,), elements=ONE_CHUNK))
        await sim.start_witness(9)
        for number in range(3):
            await sim.start(number)
        await sim.until_round(4)

        restart = await roll_back(sim, 1)

        assert restart.witnesses == (witness,)
        del sim.peers[9]  # the checks below are for peers with a model
        await assert_all_follow_restart(sim, restart)
        assert voting_peers(sim, 0) == {0, 1, 2}

    run_virtual(main())
