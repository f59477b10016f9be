"""Tests of `tapestry run set`, `ban`, `finish` and `sign`, with which members steer a run, in virtual time.

Each command signs a document that takes effect with the record that carries it. Each amendment of the charter begins a
new epoch. If the remaining voters would have no quorum, a command adds the founders' restart, which names new voters.
Peer 0 is the run's server.
"""

import asyncio
from functools import partial
from unittest.mock import patch

import pytest

from benchmarks.memory_network import run_virtual
from peers.cli.run.set_ import SetOptions, set_values
from swarm import events
from swarm.charter import epochs
from swarm.clock import monotonic_s
from swarm.errors import CharterError, PassportError, StateError, UsageError
from swarm.observer.steering import ConflictError
from swarm.round.monitoring.polling import receive_documents
from swarm.round.timing import handover
from tests.charters import consortium_charter
from tests.governing import change_charter, make_amendment
from tests.long import LAB, LONG
from tests.simulated.features.commands import (
    run_ban,
    run_finish,
    run_rollback,
    run_set,
    run_sign_file,
    unanimous_founders,
)
from tests.simulated.features.helpers import (
    ONE_CHUNK,
    SHORT_ROUND_S,
    has_finished,
    small_public_charter,
    start_small_run,
)
from tests.simulated.steering import run_as_member, visitor_id
from tests.simulated.swarm_helpers import (
    ROUND_S,
    counted_peers,
    finish_and_check,
    round_context,
    run_more_rounds,
    start_timed_run,
    voting_peers,
    wait_until,
)
from tests.simulation import MEMBER_KEYS, Simulation

pytestmark = pytest.mark.usefixtures("simulated_date", "in_temporary_folder")

DAY_S = 86_400


def expulsion_reason(sim: Simulation, number: int) -> str:
    """Return the passport error that would end a peer's node, or an empty string while it keeps running."""
    for task in sim.peers[number].engine.background_tasks:
        if task.done() and isinstance(task.exception(), PassportError):
            return str(task.exception())
    return ""


def learning_rates(sim: Simulation) -> set[float]:
    """Return the inner learning rates that are in force on all peers."""
    return {round_context(sim, number).head.rules.charter.training.inner_lr for number in sim.peers}


def test_new_values_count_from_the_round_that_the_command_names() -> None:
    async def main() -> None:
        sim = await start_small_run(trainers=2, behind_nat=[2], rounds=2)
        new_round_s = 4 * SHORT_ROUND_S

        outcome = await run_set(sim, SetOptions(inner_lr=0.001, round_seconds=new_round_s, tokens=10**9, days=10))

        changes = outcome.fields["changes"]
        from_round = outcome.fields["from_round"]
        assert changes["training.inner_lr"] == {"old": 0.02, "new": 0.001}
        assert changes["run.expires"]["new"] == sim.charter.run.expires + 10 * DAY_S
        assert sim.decided(0, from_round).value.documents

        await sim.until_round(from_round + 1)
        began_s = monotonic_s()
        await sim.until_round(from_round + 3)
        assert monotonic_s() - began_s == pytest.approx(2 * new_round_s, abs=2)
        assert learning_rates(sim) == {0.001}

        repetition = await run_set(sim, SetOptions(inner_lr=0.001))
        assert not repetition.fields["changes"]
        await finish_and_check(sim)

    run_virtual(main())


def test_harmful_mistakes_are_refused() -> None:
    async def main() -> None:
        sim = await start_small_run(trainers=2, rounds=2)
        # A new rate may be ten times the run's highest so far, 0.02, however low the current one is.
        await run_set(sim, SetOptions(inner_lr=1e-9))

        with pytest.raises(UsageError, match=r"at most 0\.2,"):
            await run_set(sim, SetOptions(inner_lr=5.0))
        with pytest.raises(UsageError, match="on record already"):
            await run_set(sim, SetOptions(tokens=1))
        with pytest.raises(UsageError, match="--anyway"):  # because peer 0 is the run's own server
            await run_ban(sim, [sim.peers[1].id, sim.peers[0].id])

        # None of the refused commands has had an effect.
        assert (await run_set(sim, SetOptions(inner_lr=0.2))).fields["epoch"] == 2
        assert not round_context(sim, 0).head.rules.revoked.entries
        await finish_and_check(sim)

    run_virtual(main())


def test_one_of_two_simultaneous_commands_wins_and_the_other_reports_it() -> None:
    async def main() -> None:
        sim = await start_small_run(trainers=2, rounds=2)
        rates = [0.001, 0.003]

        outcomes = await asyncio.gather(
            run_as_member(sim, partial(set_values, SetOptions(inner_lr=rates[0])), through=0, visitor=0),
            run_as_member(sim, partial(set_values, SetOptions(inner_lr=rates[1])), through=1, visitor=1),
            return_exceptions=True,
        )

        (loser,) = [index for index, outcome in enumerate(outcomes) if isinstance(outcome, ConflictError)]
        winner = 1 - loser
        assert "type the first command again" in str(outcomes[loser])
        await run_more_rounds(sim, 1)
        assert learning_rates(sim) == {rates[winner]}

        second_try = await run_set(sim, SetOptions(inner_lr=rates[loser]))
        assert second_try.fields["epoch"] == 2
        await finish_and_check(sim)

    run_virtual(main())


@LONG
def test_peers_with_rival_amendments_agree_on_one_and_forget_the_others() -> None:
    async def main() -> None:
        sim = await start_small_run(trainers=3, rounds=2)

        for number, rate in enumerate([0.01, 0.02, 0.03, 0.04]):
            rival = make_amendment(sim.run_info.rules, MEMBER_KEYS[:1], training={"inner_lr": rate})
            receive_documents(round_context(sim, number), [rival])
        await run_more_rounds(sim, 3)

        (winning_digest,) = {round_context(sim, number).head.rules.digest for number in sim.peers}
        for peer in sim.peers.values():
            assert [epochs.digest_of(document) for document in peer.store.load_documents()] == [winning_digest]
        assert counted_peers(sim, 0) == {1, 2, 3}
        await finish_and_check(sim)

    run_virtual(main())


@pytest.mark.parametrize("obedient_count", [pytest.param(1, marks=LONG), pytest.param(6, marks=LAB)])
def test_ban_succeeds_even_if_the_banned_peers_hold_a_quorum(obedient_count: int) -> None:
    """Only some of the six banned peers stop. The others ignore the ban and keep committing among themselves."""

    async def main() -> None:
        sim = await start_small_run(trainers=6)
        banned = set(range(1, 7))
        honest = set(range(7, 12))
        for number in sorted(honest):
            await sim.start(number, dialable=number < 9)
        await wait_until(lambda: counted_peers(sim, 0) >= honest)
        banned_voters = voting_peers(sim, 0) & banned
        assert 2 * len(banned_voters) > len(voting_peers(sim, 0))

        obedient = (sorted(banned - banned_voters) + sorted(banned_voters))[:obedient_count]
        for number in banned.difference(obedient):
            round_context(sim, number).replica.rulebook.document_store.take = lambda documents, heads: []
        short_ids = [f"…{sim.peers[number].id[-8:]}" for number in sorted(banned)]
        outcome = await run_ban(sim, short_ids, reason="they send noise")

        assert outcome.fields["restart"]["voters"] == (sim.peers[0].id,)
        assert "--closed" in outcome.lines[-1]
        await wait_until(
            lambda: all("banned it: they send noise" in expulsion_reason(sim, number) for number in obedient)
        )

        remaining = {0} | honest
        await sim.until_round(sim.committed(0) + 3, *remaining)
        assert counted_peers(sim, 0) == honest
        assert len(voting_peers(sim, 0) - banned) >= 3
        last_common_round = min(sim.committed(number) for number in remaining)
        assert len({sim.decided(number, last_common_round).digest for number in remaining}) == 1
        await sim.finish()

    run_virtual(main())


@LONG
def test_a_ban_finds_peers_that_are_off_and_reaches_those_that_missed_it() -> None:
    async def main() -> None:
        sim = await start_small_run(trainers=4, behind_nat=[3, 4], rounds=2)
        cut_off = sim.peers[3]
        switched_off = sim.peers[4]
        sim.kill(switched_off.number)
        await run_more_rounds(sim, 7)

        # An unknown id is answered with a list of all peers, including the one that is off.
        with pytest.raises(UsageError, match="no peer online or in recent records") as refusal:
            await run_ban(sim, [cut_off.id, "0000"])
        assert all(peer.id in refusal.value.__notes__[0] for peer in sim.peers.values())

        targets = [switched_off.id[-6:], cut_off.id]
        sim.network.partition([visitor_id(), sim.peers[0].id, sim.peers[1].id, sim.peers[2].id], [cut_off.id])
        outcome = await run_ban(sim, targets, reason="why")
        assert "restart" not in outcome.fields
        assert not expulsion_reason(sim, cut_off.number)

        sim.network.heal()
        await wait_until(lambda: "banned it: why" in expulsion_reason(sim, cut_off.number))
        assert "banned already" in (await run_ban(sim, targets, reason="again")).lines[0]
        sim.kill(cut_off.number)
        await finish_and_check(sim)

    run_virtual(main())


def test_closing_a_run_ends_its_volunteers_and_leaves_a_quorum() -> None:
    async def main() -> None:
        sim = await start_small_run(trainers=2, rounds=2)

        outcome = await run_set(sim, SetOptions(closed=True))

        assert "restart" in outcome.fields
        await wait_until(lambda: all("closed the run" in expulsion_reason(sim, number) for number in (1, 2)))
        assert voting_peers(sim, 0) == {0}
        assert not round_context(sim, 0).head.rules.charter.admits_volunteers
        await sim.finish()

    run_virtual(main())


def test_finish_promises_no_download_if_the_invite_has_no_server_with_the_model() -> None:
    async def main() -> None:
        sim = await start_small_run(trainers=1, rounds=2)

        outcome = await run_finish(sim, rounds=4, through=1)

        assert "then needs a state folder" in outcome.lines[-1]
        assert "--stay" not in outcome.lines[-1]
        await finish_and_check(sim)

    run_virtual(main())


def test_finish_stops_all_peers_on_one_round_and_a_late_peer_gets_that_model() -> None:
    async def main() -> None:
        sim = await start_small_run(trainers=3, behind_nat=[3], rounds=2)
        sim.kill(3)

        outcome = await run_finish(sim, rounds=4)

        first_round = outcome.fields["from_round"]
        last_round = outcome.fields["last_round"]
        decay = round_context(sim, 0).head.rules.lr_decay
        assert "gets it while the server runs" in outcome.lines[-1]
        brief = outcome.without_details()
        assert brief.fields == outcome.fields
        assert f"the run finishes with round {last_round}" in brief.lines
        assert len(brief.lines) == 4, "the decay, the last round, and two lines on the model"
        assert last_round == first_round + 3
        assert decay.from_round == first_round
        assert decay.from_round + decay.rounds == last_round

        await wait_until(lambda: all(has_finished(sim, number) for number in (0, 1, 2)))
        with pytest.raises(StateError, match=f"finished with round {last_round}"):
            await run_set(sim, SetOptions(days=1))

        await sim.start(3, dialable=False)
        await wait_until(lambda: has_finished(sim, 3))
        for number in sim.peers:
            assert round_context(sim, number).head.round == last_round
            assert round_context(sim, number).head.state_digest == sim.decided(0, last_round).value.state_digest
        assert counted_peers(sim, 0) == {1, 2}
        await finish_and_check(sim)

    run_virtual(main())


def test_finish_proceeds_on_time_without_trainers_and_can_be_cancelled() -> None:
    async def main() -> None:
        sim = await start_timed_run(trainers=1, rounds=1, charter=small_public_charter(ROUND_S))
        sim.kill(1)

        await run_finish(sim, rounds=50)
        await run_finish(sim, rounds=0)
        order, cancellation = sim.peers[0].events_of(events.RunFinishing)
        assert order.last_round > 0
        assert cancellation.last_round == 0

        await run_finish(sim, rounds=6)
        began_s = monotonic_s()
        await wait_until(lambda: has_finished(sim, 0))
        assert 4 * ROUND_S < monotonic_s() - began_s < 7 * ROUND_S
        await finish_and_check(sim)

    run_virtual(main())


@LONG
def test_a_peer_that_wakes_after_all_have_ended_ends_too() -> None:
    async def main() -> None:
        # Peer 2 knows of an end in 40 rounds, but misses that it is brought forward.
        sim = await start_small_run(trainers=2, behind_nat=[1, 2], rounds=1)
        outcome = await run_finish(sim, rounds=40)
        await sim.until_round(outcome.fields["from_round"])
        sim.kill(2)
        await run_finish(sim, rounds=1)
        await wait_until(lambda: has_finished(sim, 0) and has_finished(sim, 1))
        sim.kill(0)
        sim.kill(1)

        with patch.object(handover, "ALONE_S", 60.0):
            await sim.start(2, dialable=False)
            await wait_until(lambda: has_finished(sim, 2))

        ending = handover.run_ended_event(round_context(sim, 2))
        assert ending is not None
        assert not ending.is_final
        assert "no other peer answers" in ending.reason
        await sim.finish()

    run_virtual(main())


@pytest.mark.parametrize("has_timed_rounds", [True, pytest.param(False, marks=LONG)])
def test_members_sign_one_after_the_other(has_timed_rounds: bool) -> None:
    async def main() -> None:
        charter = consortium_charter(
            genesis=3, members=3, round_s=SHORT_ROUND_S if has_timed_rounds else None, elements=ONE_CHUNK
        )
        sim = Simulation(charter)
        for number in range(3):
            await sim.start(number)
        await sim.until_round(1)
        proposed = await run_set(sim, SetOptions(days=5))
        rival = await run_set(sim, SetOptions(days=9))
        file = proposed.fields["file"]
        assert proposed.fields["next"] == f"tapestry run sign INVITE --identity KEY {file}"

        # Member 0 has signed by proposing, so signing again adds nothing.
        assert (await run_sign_file(sim, file, member=0)).fields["missing_signatures"] == 2
        assert (await run_sign_file(sim, file, member=1)).fields["missing_signatures"] == 1
        assert round_context(sim, 0).run.rules.epoch == 0
        assert (await run_sign_file(sim, file, member=2)).fields["in_force"]
        assert round_context(sim, 0).head.rules.charter.run.expires == charter.run.expires + 5 * DAY_S

        with pytest.raises(ConflictError):
            await run_sign_file(sim, rival.fields["file"], member=1)
        if not has_timed_rounds:
            with pytest.raises(CharterError, match="due after steps"):
                await run_set(sim, SetOptions(round_seconds=5.0))
        await finish_and_check(sim)

    run_virtual(main())


@LONG
def test_a_ban_by_several_members_collects_the_founders_restart_too() -> None:
    async def main() -> None:
        charter = change_charter(
            consortium_charter(genesis=4, members=3, round_s=SHORT_ROUND_S, elements=ONE_CHUNK),
            founders=unanimous_founders(2),
            governance={"amend_threshold": 2},
            weights={"cap_percent": 100},  # so that one member may continue alone
        )
        sim = Simulation(charter)
        for number in range(4):
            await sim.start(number)
        await sim.until_round(1)

        # Peer 3 belongs to member 0, who may ban it alone.
        assert (await run_ban(sim, [sim.peers[3].id], reason="stolen")).fields["in_force"]

        # Banning the other members' peers takes a second signature, and leaves no quorum without a restart.
        proposed = await run_ban(sim, [sim.peers[1].id, sim.peers[2].id], reason="noise")
        seconded = await run_sign_file(sim, proposed.fields["file"], member=1)
        assert not seconded.fields["in_force"]
        assert any(line.endswith("not signed yet: m0") for line in seconded.lines)
        assert seconded.lines[-2].startswith("send ")
        assert (await run_sign_file(sim, seconded.fields["file"], member=0)).fields["in_force"]

        await sim.until_round(sim.committed(0) + 2, 0)
        assert voting_peers(sim, 0) == {0}
        assert len(round_context(sim, 0).head.rules.revoked.entries) == 3
        await wait_until(lambda: all(expulsion_reason(sim, number) for number in (1, 2, 3)))
        await sim.finish()

    run_virtual(main())


async def start_finishing_run() -> tuple[Simulation, int]:
    """Start a run with two founders, and order it to finish in four rounds. Return it and the first of these."""
    charter = change_charter(
        consortium_charter(genesis=3, members=3, round_s=SHORT_ROUND_S, elements=ONE_CHUNK),
        founders=unanimous_founders(2),
        governance={"amend_threshold": 1},
    )
    sim = await start_timed_run(trainers=2, rounds=2, charter=charter)
    return sim, (await run_finish(sim, rounds=4)).fields["from_round"]


async def roll_back_with_both_founders(sim: Simulation, *, to_round: int) -> None:
    proposed = await run_rollback(sim, to_round=to_round)
    assert (await run_sign_file(sim, proposed.fields["file"], member=1)).fields["in_force"]


def assert_finished_after_rollback(sim: Simulation, number: int, *, last_round: int) -> None:
    head = round_context(sim, number).head
    assert head.voter_set.term > 0
    assert head.round == head.rules.last_round == last_round


@LONG
def test_finishing_run_that_is_rolled_back_finishes_again() -> None:
    async def main() -> None:
        sim, first_round = await start_finishing_run()
        await wait_until(lambda: sim.committed(0) > first_round)

        await roll_back_with_both_founders(sim, to_round=first_round - 1)

        await wait_until(lambda: all(has_finished(sim, number) for number in sim.peers))
        for number in sim.peers:
            assert_finished_after_rollback(sim, number, last_round=first_round + 3)
        assert len({round_context(sim, number).head.record_digest for number in sim.peers}) == 1
        await sim.finish()
        assert not sim.errors

    run_virtual(main())


@LONG
def test_finished_run_that_is_rolled_back_finishes_again_on_its_server() -> None:
    async def stay_as_bootstrap_node(sim: Simulation) -> None:
        await sim.peers[0].engine.wait_for_restart()
        await sim.peers[0].engine.run(None, None)

    async def main() -> None:
        sim, first_round = await start_finishing_run()
        await wait_until(lambda: all(has_finished(sim, number) for number in sim.peers))
        server = asyncio.create_task(stay_as_bootstrap_node(sim))
        await asyncio.sleep(SHORT_ROUND_S)

        await roll_back_with_both_founders(sim, to_round=first_round)

        await wait_until(server.done)
        assert_finished_after_rollback(sim, 0, last_round=first_round + 3)
        await sim.finish()
        assert not sim.errors

    run_virtual(main())
