"""Tests that well-formed requests with impossible numbers do no harm: at worst, their stream is closed.

The *rogue* is an admitted peer that sends these requests to an honest *target*. A *ballot* names an attempt at a round
and that attempt's leader.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

import msgspec
import pytest

from swarm import events
from swarm.chain.records import Record, value_digest
from swarm.chain.run import Run
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.round.context import Context
from swarm.round.votes.acceptor import AcceptorState
from tests.simulated.swarm_helpers import id_of, in_virtual_time, round_context, start_peers
from tests.simulation import FakeTrainer, Simulation, peer_identity
from tests.unit.chain.samples import initial_head, issue_passport, make_chain, make_join, small_charter

RUN = Run(small_charter())
SAMPLE_VALUE = make_chain(RUN, 1)[0].value
"""A valid outcome of round 1."""
TARGET = 0
ROGUE = peer_identity(5)
HELLO = wire.Hello(RUN.id, issue_passport(RUN, ROGUE, member=5))
HUGE = 2**62
REPEATS = 3000
NOT_MSGPACK = b"\xc1" * 40
DEEPLY_NESTED_RECORD = b"\x82\xa1x" + b"\x91" * 100_000 + b"\xc0\xa5value\xc4\x00"
"""The MessagePack of {"x": [[[...]]], "value": b""}."""


def join_request(**changes: object) -> wire.JoinRound:
    """Return the rogue's request to join round 1, with the given fields changed."""
    join = make_join(RUN, initial_head(RUN), ROGUE, wire.Ballot(1, PeerId("")), member=5)
    return wire.JoinRound(wire.seal(ROGUE, msgspec.structs.replace(join, **changes)))


def target_ballot(ctx: Context, attempt: int) -> wire.Ballot:
    """Return a ballot that names the target as leader, whether or not that attempt is its turn."""
    return wire.Ballot(attempt, ctx.me)


def ballot_of_targets_turn(ctx: Context) -> wire.Ballot:
    """Return the first ballot that the target really leads."""
    ballots = (ctx.ballot(attempt) for attempt in range(1, 60))
    return next(ballot for ballot in ballots if ballot.leader == ctx.me)


def push_record_without_votes(round_number: int) -> wire.PushRecord:
    value = msgspec.structs.replace(SAMPLE_VALUE, round=round_number)
    return wire.PushRecord(wire.encode(Record(wire.encode(value), votes=())))


def ask_vote(*, attempt: int = 1, round_number: int = 1) -> wire.AskVote:
    """Return a request to vote on a value whose roster is the rogue alone, with the rogue's own vote."""
    ballot = wire.Ballot(attempt, ROGUE.peer_id)
    join = wire.seal(ROGUE, make_join(RUN, initial_head(RUN), ROGUE, ballot, member=5))
    roster = wire.seal(ROGUE, wire.Roster(RUN.id, 1, ballot, (join,)))
    value = wire.encode(msgspec.structs.replace(SAMPLE_VALUE, roster=roster, weights=(1,), round=round_number))
    proposal = wire.seal(ROGUE, wire.Proposal(RUN.id, round_number, ballot, value_digest(value)))
    vote = wire.seal(ROGUE, wire.Vote(RUN.id, round_number, ballot, value_digest(value)))
    return wire.AskVote(proposal, value, (vote,))


MakeRequest = Callable[[Context], wire.Frame]
"""Makes a request from the target's context."""
REFUSED: dict[str, MakeRequest] = {
    "join: attempt far ahead": lambda ctx: join_request(ballot=target_ballot(ctx, HUGE)),
    "join: attempt zero": lambda ctx: join_request(ballot=target_ballot(ctx, 0)),
    "join: attempt below zero": lambda ctx: join_request(ballot=target_ballot(ctx, -1)),
    "join: tokens below zero": lambda ctx: join_request(ballot=target_ballot(ctx, 1), tokens=-1),
    "join: tokens without end": lambda ctx: join_request(ballot=target_ballot(ctx, 1), tokens=HUGE),
    "all-reduce: round far ahead": lambda ctx: wire.OpenReduce(HUGE, ctx.ballot(1)),
    "results: chunk below zero": lambda ctx: wire.GetResults(1, bytes(32), (-1,)),
    "results: chunk far away": lambda ctx: wire.GetResults(1, bytes(32), (HUGE,)),
    "records: from zero": lambda ctx: wire.GetRecords(0),
    "records: from below zero": lambda ctx: wire.GetRecords(-HUGE),
    "records: from far ahead": lambda ctx: wire.GetRecords(HUGE),
    "state: piece below zero": lambda ctx: wire.GetState(0, (-1,)),
    "state: piece far away": lambda ctx: wire.GetState(0, (HUGE,)),
    "prepare: round zero": lambda ctx: wire.Prepare(0, ctx.ballot(1)),
    "prepare: round far ahead": lambda ctx: wire.Prepare(HUGE, ctx.ballot(1)),
    "prepare: the last round of all": lambda ctx: wire.Prepare(wire.MAX_ROUND, ctx.ballot(1)),
    "prepare: attempt far ahead": lambda ctx: wire.Prepare(ctx.round, target_ballot(ctx, HUGE)),
    "prepare: attempt zero": lambda ctx: wire.Prepare(ctx.round, target_ballot(ctx, 0)),
    "vote: attempt far ahead": lambda ctx: ask_vote(attempt=HUGE),
    "vote: round far ahead": lambda ctx: ask_vote(round_number=wire.MAX_ROUND),
    "call: attempt zero": lambda ctx: wire.CallToAttempt(ctx.round, target_ballot(ctx, 0)),
    "call: attempt far ahead": lambda ctx: wire.CallToAttempt(ctx.round, target_ballot(ctx, HUGE)),
    "call: another leader": lambda ctx: wire.CallToAttempt(ctx.round, wire.Ballot(2, ROGUE.peer_id)),
    "restarts: none": lambda ctx: wire.PushRestarts(()),
    "restarts: nonsense": lambda ctx: wire.PushRestarts((NOT_MSGPACK,)),
    "restarts: too many": lambda ctx: wire.PushRestarts((b"{}",) * 1000),
    "record: empty": lambda ctx: wire.PushRecord(b""),
    "record: nonsense": lambda ctx: wire.PushRecord(NOT_MSGPACK),
    "record: deep nesting": lambda ctx: wire.PushRecord(DEEPLY_NESTED_RECORD),
}
"""Requests that the target must refuse and report."""
HARMLESS: dict[str, MakeRequest] = {
    "join: round far ahead": lambda ctx: join_request(ballot=target_ballot(ctx, 1), round=HUGE),
    "join: round below zero": lambda ctx: join_request(ballot=target_ballot(ctx, 1), round=-1),
    "join: a vote above its own ballot": lambda ctx: join_request(
        ballot=ballot_of_targets_turn(ctx), accepted=wire.Accepted(target_ballot(ctx, HUGE), b"x")
    ),
    "all-reduce: round below zero": lambda ctx: wire.OpenReduce(-1, ctx.ballot(1)),
    "results: round below zero": lambda ctx: wire.GetResults(-1, bytes(32), (0,)),
    "results: one chunk many times": lambda ctx: wire.GetResults(1, bytes(32), (0,) * REPEATS),
    "reduced: chunk below zero": lambda ctx: wire.GetReduced(1, ctx.ballot(1), (-1,)),
    "reduced: one chunk many times": lambda ctx: wire.GetReduced(1, ctx.ballot(1), (0,) * REPEATS),
    "state: round below zero": lambda ctx: wire.GetState(-1, (0,)),
    "state: one piece many times": lambda ctx: wire.GetState(0, (0,) * REPEATS),
    "call: another round": lambda ctx: wire.CallToAttempt(HUGE, target_ballot(ctx, HUGE)),
    "documents: nonsense": lambda ctx: wire.PushDocuments((b"", b"{}", NOT_MSGPACK)),
    "documents: too many": lambda ctx: wire.PushDocuments((b"{}",) * 10_000),
    "record: round far ahead": lambda ctx: push_record_without_votes(HUGE),
    "record: round below zero": lambda ctx: push_record_without_votes(-1),
}
"""Requests that may be answered with "no". They must change nothing, and cost little more than was sent."""


@pytest.fixture
def interrupted_trainers(monkeypatch: pytest.MonkeyPatch) -> list[FakeTrainer]:
    """The trainers whose round was ended before their update was ready."""
    trainers: list[FakeTrainer] = []
    real_release = FakeTrainer.release

    async def release(trainer: FakeTrainer) -> None:
        if trainer.is_at_work:
            trainers.append(trainer)
        await real_release(trainer)

    monkeypatch.setattr(FakeTrainer, "release", release)
    return trainers


async def start_swarm_in_mid_training() -> Simulation:
    sim = Simulation(RUN.charter, seed=1)
    sim.training_s = lambda: 1000.0
    await start_peers(sim, range(3))
    await asyncio.sleep(2)
    return sim


async def send_and_count_answer(sim: Simulation, make_request: MakeRequest) -> int:
    """Send a request to the target, give it time to react, and return the size of its answer in bytes."""
    stream = await sim.network.transport(ROGUE.peer_id).open(id_of(TARGET))
    await stream.send(wire.encode(HELLO))
    await stream.send(wire.encode(make_request(round_context(sim, TARGET))))

    answer_bytes = 0
    with suppress(StreamLostError, TimeoutError):
        async with asyncio.timeout(20):
            while True:
                answer_bytes += len(await stream.receive(10**9))
    stream.close()
    await asyncio.sleep(5)
    return answer_bytes


def check_target_is_undisturbed(sim: Simulation) -> None:
    target = sim.peers[TARGET]
    for kind in (events.AttemptStarted, events.RoundAborted, events.RoundCommitted, events.CaughtUp, events.UpdateLate):
        assert not target.events_of(kind)
    assert round_context(sim, TARGET).replica.acceptor.state == AcceptorState(0), "it has promised or voted"
    assert target.task is not None
    assert not target.task.done()


@pytest.mark.parametrize("make_request", REFUSED.values(), ids=REFUSED.keys())
@in_virtual_time
async def test_impossible_numbers_close_the_stream_and_are_counted(
    make_request: MakeRequest, interrupted_trainers: list[FakeTrainer]
) -> None:
    sim = await start_swarm_in_mid_training()

    await send_and_count_answer(sim, make_request)

    check_target_is_undisturbed(sim)
    assert interrupted_trainers == []
    refused_peers = [event.peer for event in sim.peers[TARGET].events_of(events.FrameRefused)]
    assert refused_peers.count(ROGUE.peer_id) == 1
    await sim.finish()


@pytest.mark.parametrize("make_request", HARMLESS.values(), ids=HARMLESS.keys())
@in_virtual_time
async def test_useless_requests_change_nothing_and_cost_little(
    make_request: MakeRequest, interrupted_trainers: list[FakeTrainer]
) -> None:
    sim = await start_swarm_in_mid_training()

    answer_bytes = await send_and_count_answer(sim, make_request)

    check_target_is_undisturbed(sim)
    assert interrupted_trainers == []
    # The answer may hold a few chunks, and a dozen bytes for each repetition, but not a chunk for each.
    assert answer_bytes <= 4 * RUN.encoded_bytes(0) + 12 * REPEATS
    await sim.finish()


@in_virtual_time
async def test_rounds_continue_after_all_bad_requests_at_once() -> None:
    sim = Simulation(RUN.charter, seed=2, rounds=3)
    await start_peers(sim, range(3))
    await sim.until_round(1)
    transport = sim.network.transport(ROGUE.peer_id)

    for make_request in (REFUSED | HARMLESS).values():
        stream = await transport.open(id_of(1))
        await stream.send(wire.encode(HELLO))
        await stream.send(wire.encode(make_request(round_context(sim, 1))))

    await sim.until_round(3)
    sim.check()
    await sim.finish()
