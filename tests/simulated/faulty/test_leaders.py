"""Tests that a faulty leader or voter cannot forge the model, fork the run, stop it, or take over the vote.

Voters take turns to lead the *attempts* at a round, and a leader may *call* the other peers to its attempt. It forms
the roster, and proposes the round's *value*, which names the owners' *results* (their means). A quorum of votes for a
value is its *certificate*.

Each test corrupts one peer of a swarm (see `scenario.py`), and asserts that the run stays unharmed. A volunteer of the
"open" swarm never leads or votes, so it tries the same harm by other means. An override receives the honest function
first.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import msgspec
import numpy as np
import pytest

from swarm import events
from swarm.chain.records import Record, pack_value, value_digest
from swarm.chain.roster import result_digest
from swarm.net import wire
from swarm.reduce.reduction import Reduction
from swarm.round import service
from swarm.round.attempts import follow, joining, lead
from swarm.round.attempts.lead import Leader
from swarm.round.attempts.shared_steps import Candidate
from swarm.round.checking.verification import Verifier
from swarm.round.context import Context
from swarm.round.outcome import AttemptError
from swarm.round.votes.acceptor import Acceptor
from swarm.storage.tokens import count_tokens, limit_claims
from tests.charters import CHUNK_ELEMENTS, ROUND_S, founded_charter
from tests.long import LAB, lab_after
from tests.simulated.faulty.forgeries import skip_own_checks
from tests.simulated.faulty.scenario import (
    DIALABLE_PEERS,
    EACH_KIND,
    MIN_ROUNDS,
    OPEN,
    OPEN_RUN_PEERS,
    PLAIN,
    SECURE,
    SERVER,
    THREE_AND_A_WITNESS,
    UPDATE_RMS,
    Layout,
    Scenario,
    running_scenario,
)
from tests.simulated.swarm_helpers import (
    counted_peers,
    id_of,
    ids_of,
    in_virtual_time,
    refusal_reasons,
    round_context,
    start_peers,
    swarm_events,
    voting_peers,
    wait_until,
)

BOTH_AGGREGATIONS = (pytest.param(PLAIN, id="plain"), pytest.param(SECURE, id="secure"))
NO_SUCH_BALLOT = "a ballot that no attempt of round # has"
NO_QUORUM = "votes: no quorum"


def replace_result(reduction: Reduction, result: wire.ChunkResult) -> None:
    reduction.results._results[result.chunk] = result
    reduction.results._digests[result.chunk] = result_digest(result.contributors, result.data)


def negate_results(scenario: Scenario, *, signs_them: bool = False) -> None:
    """Let the faulty peer, whenever it leads, replace the results of all owners by -2 times their value.

    With `signs_them`, it signs the other owners' chunks as if it were their heir. Otherwise it keeps their statements.
    """

    async def reduce_and_negate(honest: Any, ctx: Context, reduction: Reduction) -> None:
        await honest(ctx, reduction)
        await asyncio.sleep(1.0)  # all peers hold the true results by then
        codec = ctx.run.result_codec
        for chunk in range(scenario.layout.chunks):
            true_result = reduction.results[chunk]
            assert true_result.made is not None
            if signs_them and true_result.made.author == ctx.me:
                continue
            data = bytes(codec.encode(np.float32(-2.0) * codec.decode(true_result.data, CHUNK_ELEMENTS)))
            result = msgspec.structs.replace(true_result, data=memoryview(data))
            assert reduction.inspector is not None
            replace_result(reduction, reduction.inspector.sign(result) if signs_them else result)

    scenario.override(lead, "reduce", scenario.is_faulty, reduce_and_negate)
    skip_own_checks(scenario)


def with_other_results(candidate: Candidate) -> bytes:
    """Return an encoded value that is like the candidate's, but names its results in reverse order."""
    value = candidate.value
    return pack_value(msgspec.structs.replace(value, chunk_digests=value.chunk_digests[::-1]))


def push_own_records(scenario: Scenario, forged_for: Callable[[int], bool]) -> None:
    """Let the faulty volunteer push records with only its own vote, as soon as it knows the first proposal.

    The peers that satisfy `forged_for` get a value with other results, and the rest get the proposed one.
    """
    scenario.sim.write_s = lambda: 0.2  # so that these records arrive before the server's

    def with_own_vote(ctx: Context, encoded: bytes) -> wire.PushRecord:
        vote = wire.Vote(ctx.run.id, ctx.round, ctx.ballot(ctx.latest_attempt), value_digest(encoded))
        return wire.PushRecord(wire.encode(Record(encoded, (ctx.peer.seal(vote),))))

    async def verify_and_push(honest: Any, ctx: Context, *arguments: Any) -> Candidate:
        candidate = await honest(ctx, *arguments)
        forged = with_other_results(candidate)
        for number in scenario.honest:
            record = with_own_vote(ctx, forged if forged_for(number) else candidate.encoded)
            ctx.peer.in_background(ctx.peer.push([id_of(number)], record))
        return candidate

    def is_due(ctx: Context, *_: Any) -> bool:
        return scenario.is_faulty(ctx) and not scenario.strikes["verify_candidate"]

    scenario.override(follow, "verify_candidate", is_due, verify_and_push)


def admit_only(scenario: Scenario, admitted: Callable[[], set[int]]) -> None:
    """Let the faulty peer, whenever it leads, leave all but the admitted peers out of its roster."""

    async def drop_others_and_reduce(honest: Any, leader: Leader) -> None:
        for follower in leader._forming.followers:
            if follower.peer not in ids_of(admitted()):
                follower.is_lost = True  # its stream stays open, so it keeps waiting
        await honest(leader)

    scenario.override_leader("reduce", drop_others_and_reduce)


def assert_only_the_server_has_voted(scenario: Scenario) -> None:
    """Assert that no volunteer was ever a voter or a leader, so that no number of keys has held a majority."""
    changes = scenario.sim.peers[SERVER].events_of(events.VotersChanged)
    assert {voter for change in changes for voter in change.voters} <= {id_of(SERVER)}
    assert voting_peers(scenario.sim, SERVER) == {SERVER}
    assert {record.roster.ballot.leader for record in scenario.records()} == {id_of(SERVER)}


@pytest.mark.parametrize("layout", EACH_KIND)
@in_virtual_time
async def test_an_honest_swarm_progresses_and_accuses_nobody(layout: Layout) -> None:
    async with running_scenario(layout) as scenario:
        outcome = await scenario.observe(rounds=MIN_ROUNDS)

    outcome.assert_unharmed()
    assert not outcome.accusations
    assert not outcome.proofs


# --- forging ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("layout", "seizes_every_round"),
    [
        pytest.param(PLAIN, True, id="plain, calling"),
        pytest.param(SECURE, False, id="secure, in its turn"),
        pytest.param(THREE_AND_A_WITNESS, False, id="witness, in its turn"),
        pytest.param(PLAIN, False, id="plain, in its turn", marks=LAB),
        pytest.param(SECURE, True, id="secure, calling", marks=LAB),
        pytest.param(THREE_AND_A_WITNESS, True, id="witness, calling", marks=LAB),
    ],
)
@in_virtual_time
async def test_a_leader_cannot_commit_results_that_no_owner_made(layout: Layout, seizes_every_round: bool) -> None:
    async with running_scenario(layout, leads=True) as scenario:
        negate_results(scenario)
        faults = [scenario.keep_calling()] if seizes_every_round else []
        outcome = await scenario.observe(*faults, rounds=4)

    outcome.assert_unharmed()
    outcome.assert_convicted("unsigned_result")
    if seizes_every_round:
        scenario.assert_calls_ignored()


@pytest.mark.parametrize(
    ("signs_them", "reason"),
    [(False, "the leader does not show who has signed its results"), (True, "does not show the inputs of its mean")],
    ids=["hides the statements", "signs as an heir"],
)
@in_virtual_time
async def test_a_forging_leader_that_shows_nothing_is_refused_without_proof(signs_them: bool, reason: str) -> None:
    """Silence proves nothing to a third party, because a crash looks the same."""
    async with running_scenario(PLAIN, leads=True) as scenario:

        async def close_stream(*_: Any) -> None:
            return None

        negate_results(scenario, signs_them=signs_them)
        if not signs_them:
            scenario.override(service, "serve_owner_statements", scenario.is_faulty, close_stream)
        outcome = await scenario.observe(rounds=MIN_ROUNDS)

    outcome.assert_unharmed()
    assert any(reason in given_reason for given_reason in scenario.abort_reasons())
    assert not outcome.proofs


@pytest.mark.parametrize("is_calling", lab_after(1, [False, True]), ids=["silently", "calling"])
@in_virtual_time
async def test_a_volunteer_cannot_commit_results_that_no_owner_made(is_calling: bool) -> None:
    async with running_scenario(OPEN) as scenario:
        push_own_records(scenario, forged_for=lambda _: True)
        faults = [scenario.keep_calling()] if is_calling else []
        outcome = await scenario.observe(*faults, rounds=MIN_ROUNDS)

    outcome.assert_unharmed()
    assert outcome.has_accusation(NO_QUORUM)
    assert outcome.has_accusation(NO_SUCH_BALLOT) == is_calling


# --- stalling, and taking over the vote -------------------------------------------------------------------------------


@pytest.mark.parametrize("layout", [*BOTH_AGGREGATIONS, pytest.param(THREE_AND_A_WITNESS, id="witness", marks=LAB)])
@in_virtual_time
async def test_a_voter_cannot_stall_the_run_by_calling_attempts_that_it_never_closes(layout: Layout) -> None:
    async with running_scenario(layout, leads=True) as scenario:

        async def wait_and_call_next_attempt(_honest: Any, _leader: Leader) -> None:
            await asyncio.sleep(20.0)
            await scenario.call_to_own_attempt()
            raise AttemptError("it closes no roster")

        scenario.override_leader("form", wait_and_call_next_attempt)
        outcome = await scenario.observe(scenario.keep_calling(), rounds=MIN_ROUNDS)

    outcome.assert_unharmed()
    scenario.require_struck("form")
    scenario.assert_calls_ignored()


@in_virtual_time
async def test_a_leader_cannot_gain_a_veto_by_leaving_members_out() -> None:
    """A round's roster decides the next voters. The leader drops one whenever it can, and then it stops."""
    async with running_scenario(PLAIN, leads=True) as scenario:
        ctx = scenario.faulty_ctx

        def all_other_voters_but_one() -> set[int]:
            other_voters = len(ctx.voter_set.voters) - 1
            return set(scenario.honest[: other_voters - 1])

        def is_indispensable() -> bool:
            return not ctx.voter_set.has_quorum(ctx.voter_set.voters - {ctx.me})

        async def call_and_then_stop() -> None:
            calling = asyncio.create_task(scenario.keep_calling())
            await wait_until(lambda: is_indispensable() or len(scenario.records()) >= MIN_ROUNDS)
            calling.cancel()
            await asyncio.sleep(2.0)
            scenario.sim.kill(scenario.faulty)

        admit_only(scenario, all_other_voters_but_one)
        outcome = await scenario.observe(call_and_then_stop(), rounds=MIN_ROUNDS + 1)
        assert not scenario.sim.is_alive(scenario.faulty)

    outcome.assert_unharmed()
    first_record = scenario.records()[0]
    left_out = id_of(scenario.honest[-1])
    assert first_record.roster.ballot.leader == scenario.faulty_id
    assert left_out not in first_record.roster.index
    assert [voter.peer for voter in first_record.value.absent] == [left_out]
    assert outcome.rounds > MIN_ROUNDS, "the others continue without it"


@in_virtual_time
async def test_a_volunteer_with_two_keys_can_neither_stall_the_run_nor_gain_a_quorum_without_the_server() -> None:
    """It would have to lead in order to leave anybody out, so it calls the others to attempts of its own."""
    async with running_scenario(OPEN) as scenario:
        second_key = await scenario.sim.start(OPEN_RUN_PEERS)
        admit_only(scenario, lambda: {second_key.number})
        outcome = await scenario.observe(scenario.keep_calling(), rounds=5)

    outcome.assert_unharmed()
    assert {scenario.faulty, second_key.number} <= counted_peers(scenario.sim, SERVER)
    assert outcome.has_accusation(NO_SUCH_BALLOT)
    scenario.assert_calls_ignored()
    assert_only_the_server_has_voted(scenario)


@in_virtual_time
async def test_fresh_identities_cannot_come_to_hold_the_committee() -> None:
    """Three new keys follow the protocol and stay online, while each honest volunteer is off for three rounds."""
    async with running_scenario(OPEN) as scenario:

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
        await scenario.observe(restart_volunteers_in_turn(), rounds=OPEN_RUN_PEERS + 1)

    rosters = [set(record.roster.peers) for record in scenario.records()[1:]]
    always_present = set.intersection(*rosters)
    assert always_present == ids_of((SERVER, *new_peers)), "no volunteer has served longer than the new keys"
    assert_only_the_server_has_voted(scenario)


# --- the learning rate ------------------------------------------------------------------------------------------------


@in_virtual_time
async def test_a_leader_cannot_end_the_learning_rate_schedule_with_invented_volunteers() -> None:
    """The rate fades as the run uses up its planned tokens. Ten invented volunteers each claim a tenth of them.

    Only the server leads. The owners refuse to average without most of the weight, so it invents the results too.
    """
    async with running_scenario(OPEN) as scenario:
        server = round_context(scenario.sim, SERVER)
        invented_ids = [id_of(number) for number in range(90, 100)]
        claimed_tokens = scenario.sim.charter.lr_decay.tokens // len(invented_ids)

        def add_invented(
            honest: Any, run: Any, voter_set: Any, number: int, ballot: Any, joins: Any, *rest: Any
        ) -> Any:
            signed_join, participant = max(joins, key=lambda join: join[1].tokens)
            invented = [
                (signed_join, replace(participant, peer=peer_id, dialable=False, tokens=claimed_tokens))
                for peer_id in invented_ids
            ]
            return honest(run, voter_set, number, ballot, (*joins, *invented), *rest)

        async def invent_results(_honest: Any, ctx: Context, reduction: Reduction) -> None:
            for chunk, mean_n in enumerate((UPDATE_RMS * scenario.direction_N).reshape(-1, CHUNK_ELEMENTS)):
                data = memoryview(ctx.run.result_codec.encode(mean_n))
                replace_result(reduction, wire.ChunkResult(chunk, reduction.roster.update_bitmap, data))

        async def do_nothing(*_: Any) -> None:
            return None

        scenario.override(lead, "build_roster", lambda *_: True, add_invented)
        scenario.override(lead, "reduce", lambda *_: True, invent_results)
        for name in ("verify", "check_before_adopting"):
            scenario.override(Verifier, name, lambda verifier, *_: verifier is server.verifier, do_nothing)
        await scenario.observe(rounds=4)

    records = scenario.records()
    assert len(records) >= 4
    for record in records:
        assert sum(record.roster.claimed_tokens()) >= len(invented_ids) * claimed_tokens
        assert record.value.step is not None
        assert record.value.step.fade == 1, f"with {len(record.roster.participants)} participants"


def test_one_roster_cannot_use_up_the_tokens_of_a_full_size_public_run() -> None:
    charter = founded_charter("open", parameters=10**9, round_s=None)
    absurd_claims = [10**12] * 400

    assert sum(limit_claims(charter, absurd_claims)) > charter.lr_decay.tokens, "limits on single claims are too wide"
    assert count_tokens(charter, absurd_claims) < charter.lr_decay.tokens / 100


# --- forking ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("layout", [*BOTH_AGGREGATIONS, pytest.param(THREE_AND_A_WITNESS, id="witness")])
@in_virtual_time
async def test_a_leader_cannot_fork_the_run_by_having_two_values_voted_on(layout: Layout) -> None:
    """The leader withholds the certificate of one value, and proposes another valid value in its next attempt.

    The attempts in between fail, as they would on a slow network. Otherwise their leaders would end the round first.
    """
    async with running_scenario(layout, leads=True) as scenario:
        ctx = scenario.faulty_ctx
        victim = scenario.honest[-1]
        proposed: list[bytes] = []
        withheld_records: list[bytes] = []
        locked_voters: list[Acceptor] = []

        def is_first_round(*_: Any) -> bool:
            return ctx.round == scenario.first_round

        async def propose(honest: Any, leader: Leader) -> None:
            proposed.append(leader._candidate.encoded)
            try:
                await asyncio.wait_for(honest(leader), 2.0)
            except TimeoutError:
                raise AttemptError("too few voters endorse its value") from None

        async def commit_two_values(honest: Any, leader: Leader) -> Any:
            if not withheld_records:
                withheld_records.append(wire.encode(Record(leader._candidate.encoded, leader._certificate)))
                await scenario.call_to_own_attempt()
                raise AttemptError("it keeps the certificate to itself")
            # The victim would get the first value, and everybody else the second.
            await ctx.peer.push([id_of(victim)], wire.PushRecord(withheld_records[0]))
            return await honest(leader)

        async def endorse_anything(_honest: Any, _ctx: Context, ballot: Any, candidate: Candidate, _: Any) -> Any:
            return ctx.peer.seal(wire.Endorsement(ctx.run.id, ctx.round, ballot, candidate.digest))

        async def time_out(*_: Any) -> None:
            await asyncio.sleep(1.0)
            raise AttemptError("the joins have not arrived in time")

        async def note_refusal(honest: Any, acceptor: Acceptor, *arguments: Any) -> bool:
            is_endorsed = await honest(acceptor, *arguments)
            if not is_endorsed:
                locked_voters.append(acceptor)
            return is_endorsed

        def is_attacking(leader: Leader) -> bool:
            return leader._ctx is ctx and is_first_round()

        scenario.override(Leader, "vote", is_attacking, propose)
        scenario.override(Leader, "commit", is_attacking, commit_two_values)
        scenario.override(Leader, "form", lambda leader: leader._ctx is not ctx and len(proposed) == 1, time_out)
        scenario.override(lead, "endorse", scenario.is_faulty, endorse_anything)
        # An honest leader would propose the first value again.
        scenario.override(lead, "vote_to_propose_again", lambda replica, *_: replica is ctx.replica, lambda *_: None)
        scenario.override(Acceptor, "endorse", is_first_round, note_refusal)
        outcome = await scenario.observe(rounds=MIN_ROUNDS)

    outcome.assert_unharmed()
    assert withheld_records
    assert proposed[1] != proposed[0]
    assert locked_voters
    assert scenario.strikes["commit"] == 1, "the second value has got no certificate"
    assert scenario.records()[0].digest == value_digest(proposed[0])


@in_virtual_time
async def test_a_volunteer_cannot_fork_the_run_with_records_of_its_own() -> None:
    async with running_scenario(OPEN) as scenario:
        victim = max(DIALABLE_PEERS)
        push_own_records(scenario, forged_for=lambda number: number == victim)
        outcome = await scenario.observe(rounds=MIN_ROUNDS)

    outcome.assert_unharmed()
    for number in DIALABLE_PEERS - {scenario.faulty, SERVER}:
        assert any(NO_QUORUM in reason for reason in refusal_reasons(scenario.sim, [number]))
    assert not swarm_events(scenario.sim, events.RunHalted)


@pytest.mark.parametrize(
    ("layout", "has_results"),
    [
        pytest.param(PLAIN, True, id="plain, with results"),
        pytest.param(SECURE, False, id="secure, without results"),
        pytest.param(PLAIN, False, id="plain, without results", marks=LAB),
        pytest.param(SECURE, True, id="secure, with results", marks=LAB),
        pytest.param(THREE_AND_A_WITNESS, True, id="witness, with results", marks=LAB),
        pytest.param(THREE_AND_A_WITNESS, False, id="witness, without results", marks=LAB),
    ],
)
@in_virtual_time
async def test_a_voter_cannot_harm_the_run_by_reporting_a_vote_that_never_was(
    layout: Layout, has_results: bool
) -> None:
    """The voter claims to have voted for a forged value, so that the next, honest leader proposes it."""
    async with running_scenario(layout, leads=True) as scenario:
        faulty_ctx = scenario.faulty_ctx
        invented_votes: dict[int, wire.Accepted] = {}

        async def keep_value_instead_of_proposing(_honest: Any, leader: Leader) -> None:
            candidate = leader._candidate
            if has_results:
                await lead.save_results(faulty_ctx, candidate)
            endorsement = wire.Endorsement(faulty_ctx.run.id, faulty_ctx.round, leader._ballot, candidate.digest)
            quorum_of_copies = (faulty_ctx.peer.seal(endorsement),) * 3
            invented_votes[faulty_ctx.round] = wire.Accepted(leader._ballot, candidate.encoded, quorum_of_copies)
            raise AttemptError("it proposes nothing")

        def report_invented_vote(_honest: Any, ctx: Context) -> wire.Accepted | None:
            return invented_votes.get(ctx.round)

        negate_results(scenario)
        scenario.override_leader("vote", keep_value_instead_of_proposing)
        scenario.override(joining, "_reported_vote", scenario.is_faulty, report_invented_vote)
        outcome = await scenario.observe(rounds=MIN_ROUNDS)

    outcome.assert_unharmed()
    assert outcome.has_accusation("a value that no quorum has endorsed in its ballot")


@pytest.mark.parametrize("has_results", [False, True])
@in_virtual_time
async def test_a_volunteer_cannot_choose_the_value_by_reporting_a_vote(has_results: bool) -> None:
    """The server's first attempt fails before it votes.

    The volunteer reports a vote for that value, whose results it holds, or for one whose results nobody has.
    """
    async with running_scenario(OPEN) as scenario:
        invented_votes: dict[int, wire.Accepted] = {}

        async def propose_and_fail(honest: Any, leader: Leader, voting: Any) -> None:
            await honest(leader, voting)
            candidate = leader._candidate
            encoded = candidate.encoded if has_results else with_other_results(candidate)
            invented_votes[leader._ctx.round] = wire.Accepted(leader._ballot, encoded)
            raise AttemptError("its disk is too slow")

        def has_vote_to_report(ctx: Context) -> bool:
            return scenario.is_faulty(ctx) and ctx.round in invented_votes

        scenario.override(Leader, "_propose_and_confirm", lambda *_: not invented_votes, propose_and_fail)
        scenario.override(joining, "_reported_vote", has_vote_to_report, lambda _, ctx: invented_votes[ctx.round])
        outcome = await scenario.observe(rounds=MIN_ROUNDS)

    outcome.assert_unharmed()
    scenario.require_struck("_reported_vote")
    first_record = scenario.records()[0]
    assert first_record.digest != value_digest(invented_votes[scenario.first_round].value)
    assert first_record.roster.ballot.attempt == 2, "the report has not even cost an attempt"
