"""Tests that a faulty leader or voter cannot forge the model, fork the run, stop it, or take over the vote.

Voters take turns to lead the *attempts* at a round, and a leader may *call* the other peers to its attempt. It forms
the roster, and proposes the round's *value*, which names the owners' *results* (their means). A quorum of votes for a
value is its *certificate*.

Each test corrupts one peer of a "plain", "secure" or "open" swarm (see `scenario.py`), and asserts that the run stays
unharmed. `UNSOLVED` marks the cases in which it does not yet. An override receives the honest function first.
"""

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
from swarm.storage.tokens import count_tokens, limit_claims
from tests.simulated.faulty.charters import CHUNK_ELEMENTS, CHUNKS, ROUND_S, founded_charter
from tests.simulated.faulty.scenario import (
    DIALABLE_PEERS,
    KINDS,
    OPEN_RUN_PEERS,
    SERVER,
    Scenario,
    running_scenario,
)
from tests.simulated.swarm_helpers import id_of, ids_of, in_virtual_time, start_peers, voting_peers, wait_until


def negate_results(scenario: Scenario) -> None:
    """Let the faulty peer, whenever it leads, replace the results of all owners by -2 times their value."""

    async def reduce_and_negate(honest: Any, ctx: Context, reduction: Any) -> None:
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

    scenario.override(lead, "reduce", is_faulty=lambda ctx, _: ctx is scenario.faulty_ctx, faulty=reduce_and_negate)


def admit_only(scenario: Scenario, admitted: Callable[[], set[int]]) -> None:
    """Let the faulty peer, whenever it leads, leave all but the admitted peers out of its roster."""

    async def drop_others_and_reduce(honest: Any, leader: Leader) -> None:
        for follower in leader._forming.followers:
            if follower.peer not in ids_of(admitted()):
                follower.is_lost = True  # its stream stays open, so it keeps waiting
        await honest(leader)

    scenario.override_leader("reduce", drop_others_and_reduce)


def assert_never_a_majority(scenario: Scenario, keys: set[str]) -> None:
    """Assert that these peers were never more than half of the voters."""
    for change in scenario.sim.peers[SERVER].events_of(events.VotersChanged):
        assert len(keys.intersection(change.voters)) <= len(change.voters) / 2, f"{len(keys)} keys hold a quorum"


@pytest.mark.parametrize("kind", KINDS)
@in_virtual_time
async def test_an_honest_swarm_progresses_and_accuses_nobody(kind: str) -> None:
    async with running_scenario(kind) as scenario:
        outcome = await scenario.observe()

    outcome.assert_unharmed()
    assert not outcome.accusations


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("seizes_every_round", [False, True], ids=["in its turn", "calling"])
@in_virtual_time
async def test_a_leader_cannot_commit_results_that_no_owner_made(kind: str, seizes_every_round: bool) -> None:
    async with running_scenario(kind) as scenario:
        negate_results(scenario)
        if seizes_every_round:
            outcome = await scenario.observe(scenario.keep_calling())
        else:
            outcome = await scenario.observe()

    outcome.assert_unharmed()


@pytest.mark.parametrize("kind", KINDS)
@in_virtual_time
async def test_a_voter_cannot_stall_the_run_by_calling_attempts_that_it_never_closes(kind: str) -> None:
    async with running_scenario(kind) as scenario:

        async def wait_and_call_next_attempt(_honest: Any, _leader: Leader) -> None:
            await asyncio.sleep(20.0)
            await scenario.call_to_own_attempt()
            raise AttemptError("it closes no roster")

        scenario.override_leader("form", wait_and_call_next_attempt)
        outcome = await scenario.observe(scenario.keep_calling())

    outcome.assert_unharmed()


@in_virtual_time
async def test_a_leader_cannot_gain_a_veto_by_leaving_members_out() -> None:
    """A round's roster decides the next voters. The leader drops one in each round, until the rest need its vote."""
    async with running_scenario("plain") as scenario:
        ctx = scenario.faulty_ctx

        def all_other_voters_but_one() -> set[int]:
            other_voters = len(ctx.voter_set.voters) - 1
            return set(scenario.honest[: other_voters - 1])

        async def stop_once_indispensable() -> None:
            calling = asyncio.create_task(scenario.keep_calling())
            while ctx.voter_set.has_quorum(ctx.voter_set.voters - {ctx.me}):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            calling.cancel()
            await asyncio.sleep(2.0)
            scenario.sim.kill(scenario.faulty)

        admit_only(scenario, all_other_voters_but_one)
        outcome = await scenario.observe(stop_once_indispensable())

    outcome.assert_unharmed()


@in_virtual_time
async def test_a_volunteer_with_two_keys_cannot_gain_a_quorum_by_leaving_the_server_out() -> None:
    async with running_scenario("open") as scenario:
        second_key = await scenario.sim.start(OPEN_RUN_PEERS)

        def own_key_and_voting_volunteers() -> set[int]:
            return {second_key.number} | (voting_peers(scenario.sim, SERVER) - {SERVER})

        admit_only(scenario, own_key_and_voting_volunteers)
        await scenario.observe(rounds=5)

        assert_never_a_majority(scenario, {scenario.faulty_ctx.me, second_key.id})


@in_virtual_time
async def test_a_leader_cannot_end_the_learning_rate_schedule_with_invented_volunteers() -> None:
    """The rate fades as the run uses up its planned tokens. Ten invented volunteers each claim a tenth of them."""
    async with running_scenario("open") as scenario:
        invented_ids = [id_of(number) for number in range(90, 100)]
        claimed_tokens = scenario.sim.charter.lr_decay.tokens // len(invented_ids)

        def is_faulty(_run: Any, _voter_set: Any, _round: int, ballot: wire.Ballot, *_: Any) -> bool:
            return ballot.leader == id_of(SERVER)  # no volunteer may lead

        def add_invented(
            honest: Any, run: Any, voter_set: Any, number: int, ballot: Any, joins: Any, *rest: Any
        ) -> Any:
            signed_join, participant = max(joins, key=lambda join: join[1].tokens)
            invented = [
                (signed_join, replace(participant, peer=peer_id, dialable=False, tokens=claimed_tokens))
                for peer_id in invented_ids
            ]
            return honest(run, voter_set, number, ballot, (*joins, *invented), *rest)

        scenario.override(lead, "build_roster", is_faulty, add_invented)
        await wait_until(lambda: any(invented_ids[0] in record.roster.index for record in scenario.records()), 1.0)
        await scenario.observe(rounds=4)

        for record in scenario.records():
            assert record.value.step is not None
            assert record.value.step.fade == 1, f"with {len(record.roster.participants)} participants"


def test_one_roster_cannot_use_up_the_tokens_of_a_full_size_public_run() -> None:
    charter = founded_charter("open", parameters=10**9, round_s=None)
    absurd_claims = [10**12] * 400

    assert sum(limit_claims(charter, absurd_claims)) > charter.lr_decay.tokens, "limits on single claims are too wide"
    assert count_tokens(charter, absurd_claims) < charter.lr_decay.tokens / 100


@pytest.mark.parametrize("kind", KINDS)
@in_virtual_time
async def test_a_leader_cannot_fork_the_run_by_having_two_values_voted_on(kind: str) -> None:
    """The leader withholds the certificate of one value, and has another value voted on in its next attempt."""
    async with running_scenario(kind) as scenario:
        ctx = scenario.faulty_ctx
        victim = max((voting_peers(scenario.sim, 0) & DIALABLE_PEERS) - {scenario.faulty})
        withheld_record: bytes | None = None
        honest_reduce = lead.reduce

        async def commit_two_values(honest_commit: Any, leader: Leader) -> Any:
            nonlocal withheld_record
            if withheld_record is None:
                withheld_record = wire.encode(Record(leader._candidate.encoded, leader._certificate))
                negate_results(scenario)  # so that the second value differs
                await scenario.call_to_own_attempt()
                raise AttemptError("it keeps the certificate to itself")

            # The victim gets the first value, and everybody else the second. Then the leader is honest again.
            await ctx.peer.push([id_of(victim)], wire.PushRecord(withheld_record))
            await asyncio.sleep(0.15)
            scenario.patch.setattr(lead, "reduce", honest_reduce)
            scenario.patch.setattr(Leader, "commit", honest_commit)
            return await honest_commit(leader)

        scenario.override_leader("commit", commit_two_values)
        # An honest leader would propose the first value again.
        scenario.override(
            lead, "vote_to_propose_again", is_faulty=lambda replica, *_: replica is ctx.replica, faulty=lambda *_: None
        )
        outcome = await scenario.observe(limit_s=30)

    outcome.assert_unharmed()


@pytest.mark.parametrize(
    ("kind", "has_results"),
    [*((kind, False) for kind in KINDS), ("plain", True), ("secure", True), ("open", True)],
)
@in_virtual_time
async def test_a_voter_cannot_harm_the_run_by_reporting_a_vote_that_never_was(kind: str, has_results: bool) -> None:
    """The voter claims to have voted for a forged value, so that the next, honest leader proposes it."""
    async with running_scenario(kind) as scenario:
        faulty_ctx = scenario.faulty_ctx
        invented_votes: dict[int, wire.Accepted] = {}

        async def keep_value_instead_of_proposing(_honest: Any, leader: Leader) -> None:
            if has_results:
                await lead.save_results(faulty_ctx, leader._candidate)
            invented_votes[faulty_ctx.round] = wire.Accepted(leader._ballot, leader._candidate.encoded)
            raise AttemptError("it proposes nothing")

        def report_invented_vote(_honest: Any, ctx: Context) -> wire.Accepted | None:
            return invented_votes.get(ctx.round)

        negate_results(scenario)
        scenario.override_leader("vote", keep_value_instead_of_proposing)
        scenario.override(
            joining, "_reported_vote", is_faulty=lambda ctx: ctx is faulty_ctx, faulty=report_invented_vote
        )
        outcome = await scenario.observe()

    outcome.assert_unharmed()


@in_virtual_time
async def test_fresh_identities_cannot_come_to_hold_the_committee() -> None:
    """Three new keys follow the protocol and stay online, while each honest volunteer is off for three rounds."""
    async with running_scenario("open") as scenario:

        async def restart_volunteers_in_turn() -> None:
            for number in range(1, OPEN_RUN_PEERS):
                await asyncio.sleep(ROUND_S)
                scenario.sim.kill(number)
                returning = number - 3
                if returning > 0:
                    await scenario.sim.start(returning, dialable=returning in DIALABLE_PEERS)

        new_peers = range(OPEN_RUN_PEERS, OPEN_RUN_PEERS + 3)
        await start_peers(scenario.sim, new_peers)
        scenario.honest = [SERVER]  # only its disk has every round
        await scenario.observe(restart_volunteers_in_turn(), rounds=10)

        assert_never_a_majority(scenario, set(ids_of(new_peers)))
