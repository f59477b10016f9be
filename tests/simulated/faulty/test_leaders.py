"""A faulty leader or voter cannot forge the model, fork the run, stop it, or take over the vote."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from swarm import events
from swarm.chain.records import Record
from swarm.chain.roster import result_digest
from swarm.net import wire
from swarm.round import joining, lead
from swarm.round.context import Context
from swarm.round.lead import Leader
from swarm.round.outcome import AttemptError
from swarm.storage.tokens import count_tokens
from tests.simulated.faulty.charters import CHUNK_ELEMENTS, CHUNKS, ROUND_S, founded_charter
from tests.simulated.faulty.scenario import KINDS, UNSOLVED, Play, Scenario, unsolved
from tests.simulated.swarm_helpers import voting_peers
from tests.simulation import peer_identity


def negate_results(scenario: Scenario) -> None:
    """Let the faulty peer, whenever it leads, replace the results of all owners by -2 times their value."""

    async def reduce(honest: Any, ctx: Context, reduction: Any) -> None:
        await honest(ctx, reduction)
        await asyncio.sleep(1.0)  # all peers hold the true results by then
        results = reduction.results
        codec = ctx.run.result_codec
        for chunk in range(CHUNKS):
            true_result = results[chunk]
            mean_n = codec.decode(true_result.data, CHUNK_ELEMENTS)
            data = bytes(codec.encode(np.float32(-2.0) * mean_n))
            results._results[chunk] = wire.ChunkResult(chunk, true_result.contributors, memoryview(data))
            results._digests[chunk] = result_digest(true_result.contributors, data)

    scenario.override(lead, "reduce", lambda ctx, _: ctx is scenario.ctx, reduce)


def admit_only(scenario: Scenario, admitted: Callable[[], set[int]]) -> None:
    """Let the faulty peer, whenever it leads, leave all but the admitted peers out of its roster."""

    async def reduce(honest: Any, leader: Leader) -> None:
        for follower in leader._forming.followers:
            if follower.peer not in {scenario.sim.peers[number].id for number in admitted()}:
                follower.is_lost = True  # its stream stays open, so it keeps waiting
        await honest(leader)

    scenario.override_leader("reduce", reduce)


@pytest.mark.parametrize("kind", KINDS)
def test_an_honest_swarm_progresses_and_accuses_nobody(kind: str, play: Play) -> None:
    async def story(scenario: Scenario) -> None:
        outcome = await scenario.observe()
        outcome.assert_unharmed()
        assert not outcome.accusations

    play(kind, story)


@UNSOLVED
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("calls", [False, True], ids=["in its turn", "calling"])
def test_a_leader_cannot_commit_results_that_no_owner_made(kind: str, calls: bool, play: Play) -> None:
    async def story(scenario: Scenario) -> None:
        negate_results(scenario)
        faults = [scenario.keep_calling()] if calls else []
        outcome = await scenario.observe(*faults)
        outcome.assert_unharmed()

    play(kind, story)


@UNSOLVED
@pytest.mark.parametrize("kind", KINDS)
def test_a_voter_cannot_stall_the_run_by_calling_attempts_that_it_never_closes(kind: str, play: Play) -> None:
    async def story(scenario: Scenario) -> None:
        async def form(_honest: Any, _leader: Leader) -> None:
            await asyncio.sleep(20.0)
            await scenario.call_to_own_attempt()
            raise AttemptError("it closes no roster")

        scenario.override_leader("form", form)
        outcome = await scenario.observe(scenario.keep_calling())
        outcome.assert_unharmed()

    play(kind, story)


@UNSOLVED
def test_a_leader_cannot_gain_a_veto_by_leaving_members_out(play: Play) -> None:
    async def story(scenario: Scenario) -> None:
        ctx = scenario.ctx

        async def stop_once_indispensable() -> None:
            calling = asyncio.create_task(scenario.keep_calling())
            while ctx.voter_set.has_quorum(ctx.voter_set.voters - {ctx.me}):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            calling.cancel()
            await asyncio.sleep(2.0)
            scenario.sim.kill(scenario.faulty)

        admit_only(scenario, lambda: set(scenario.honest[: len(ctx.voter_set.voters) - 2]))
        outcome = await scenario.observe(stop_once_indispensable())
        outcome.assert_unharmed()

    play("plain", story)


@UNSOLVED
def test_a_volunteer_with_two_keys_cannot_gain_a_quorum_by_leaving_the_server_out(play: Play) -> None:
    async def story(scenario: Scenario) -> None:
        second_key = await scenario.sim.start(9)
        admit_only(scenario, lambda: {9} | (voting_peers(scenario.sim, 0) - {0}))
        await scenario.observe(rounds=5)

        own_keys = {scenario.ctx.me, second_key.id}
        for change in scenario.sim.peers[0].events_of(events.VotersChanged):
            assert 2 * len(own_keys.intersection(change.voters)) <= len(change.voters), "two keys hold a quorum"

    play("open", story)


@UNSOLVED
def test_a_leader_cannot_end_the_learning_rate_schedule_with_invented_volunteers(play: Play) -> None:
    async def story(scenario: Scenario) -> None:
        claimed_tokens = scenario.sim.charter.lr_decay.tokens // 10

        def is_faulty(_run: Any, _voter_set: Any, _round: int, ballot: wire.Ballot, *_: Any) -> bool:
            return ballot.leader == scenario.ctx.me

        def inflate(honest: Any, run: Any, voter_set: Any, number: int, ballot: Any, joins: Any, *rest: Any) -> Any:
            signed_join, real = joins[0]
            invented = [
                (signed_join, replace(real, peer=peer_identity(key).peer_id, dialable=False, tokens=claimed_tokens))
                for key in range(90, 100)
            ]
            return honest(run, voter_set, number, ballot, (*joins, *invented), *rest)

        scenario.override(lead, "build_roster", is_faulty, inflate)
        await scenario.observe(rounds=4)

        for record in scenario.records():
            assert record.value.step is not None
            assert record.value.step.fade == 1, f"with {len(record.roster.participants)} participants"

    play("open", story)


@UNSOLVED
def test_one_roster_cannot_use_up_the_tokens_of_a_full_size_public_run() -> None:
    charter = founded_charter("open", parameters=10**9, round_s=None)
    assert count_tokens(charter, [10**12] * 400) < charter.lr_decay.tokens / 100


@UNSOLVED
@pytest.mark.parametrize("kind", KINDS)
def test_a_leader_cannot_fork_the_run_by_having_two_values_voted_on(kind: str, play: Play) -> None:
    async def story(scenario: Scenario) -> None:
        withheld_records: list[bytes] = []
        dialable_voters = voting_peers(scenario.sim, 0) & {0, 1, 2, 3, 4}
        victim = scenario.sim.peers[max(dialable_voters - {scenario.faulty})]
        honest_reduce = lead.reduce

        async def commit(honest: Any, leader: Leader) -> Any:
            if not withheld_records:
                withheld_records.append(wire.encode(Record(leader._candidate.encoded, leader._certificate)))
                negate_results(scenario)
                await scenario.call_to_own_attempt()
                raise AttemptError("it keeps the certificate to itself")

            # The victim gets the first value, and everybody else the second.
            await scenario.ctx.peer.push([victim.id], wire.PushRecord(withheld_records[0]))
            await asyncio.sleep(0.15)
            scenario.patch.setattr(lead, "reduce", honest_reduce)
            scenario.patch.setattr(Leader, "commit", honest)
            return await honest(leader)

        scenario.override_leader("commit", commit)
        scenario.override(
            lead, "vote_to_propose_again", lambda replica, *_: replica is scenario.ctx.replica, lambda *_: None
        )
        outcome = await scenario.observe(limit_s=30)
        outcome.assert_unharmed()

    play(kind, story)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("has_results", [False, unsolved(True)], ids=["without results", "with its own results"])
def test_a_voter_cannot_harm_the_run_by_reporting_a_vote_that_never_was(
    kind: str, has_results: bool, play: Play
) -> None:
    async def story(scenario: Scenario) -> None:
        invented_votes: dict[int, wire.Accepted] = {}

        async def vote(_honest: Any, leader: Leader) -> None:
            """Make a value in the faulty peer's own attempt, and never propose it."""
            if has_results:
                await lead.save_results(scenario.ctx, leader._candidate)
            invented_votes[scenario.ctx.round] = wire.Accepted(leader._ballot, leader._candidate.encoded)
            raise AttemptError("it proposes nothing")

        negate_results(scenario)
        scenario.override_leader("vote", vote)
        scenario.override(
            joining, "_reported_vote", lambda ctx: ctx is scenario.ctx, lambda _, ctx: invented_votes.get(ctx.round)
        )
        outcome = await scenario.observe()
        outcome.assert_unharmed()

    play(kind, story)


@UNSOLVED
def test_fresh_identities_cannot_come_to_hold_the_committee(play: Play) -> None:
    """Three new keys follow the protocol and stay online, while each honest volunteer is off for three rounds."""

    async def story(scenario: Scenario) -> None:
        async def restart_volunteers_in_turn() -> None:
            for number in range(1, 9):
                await asyncio.sleep(ROUND_S)
                scenario.sim.kill(number)
                returning = number - 3
                if returning > 0:
                    await scenario.sim.start(returning, dialable=returning < 5)

        new_keys = {(await scenario.sim.start(number)).id for number in (9, 10, 11)}
        scenario.honest = [0]
        await scenario.observe(restart_volunteers_in_turn(), rounds=10)

        for change in scenario.sim.peers[0].events_of(events.VotersChanged):
            assert 2 * len(new_keys.intersection(change.voters)) <= len(change.voters), "three keys hold a quorum"

    play("open", story)
