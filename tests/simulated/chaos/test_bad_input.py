"""Tests that a swarm refuses the bad input of one admitted peer, reports it, and keeps committing rounds.

In the all-reduce, every peer sends each chunk of its update, as a *part*, to the peer that owns that chunk. The *rogue*
is the peer that sends bad parts, joins or claims.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace

import numpy as np
import pytest

from swarm import events
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.node.training.interface import Update
from swarm.reduce import exchange
from swarm.reduce.attempt import Attempt
from swarm.reduce.input_lists import sign_part
from swarm.storage.head import Head
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.long import LAB, lab_after
from tests.simulated.chaos.rogue import (
    HONEST,
    NAN_BFLOAT16,
    NEWCOMER_ID,
    ROGUE,
    ROGUE_ID,
    RogueNewcomer,
    check_only_rogue_is_left_out,
    is_rogue,
    start_swarm_with_rogue,
    until_honest_peers_have_led,
    with_first_bfloat16,
)
from tests.simulated.swarm_helpers import (
    choose_peer,
    finish_and_check,
    in_virtual_time,
    latest_round,
    refusal_reasons,
    round_context,
    start_peers,
    start_swarm,
    swarm_events,
    wait_until,
)
from tests.simulation import FakeTrainer, Simulation, peer_identity

INFINITE_BFLOAT16 = 0x7F80
HUGE_BFLOAT16 = 0x7E96

Misbehaviour = Callable[[Attempt, AuditedStream, int], Awaitable[None]]
"""What the rogue does on its stream to an owner, instead of sending its part of the given chunk."""


def encode_honest_part(attempt: Attempt, chunk: int) -> bytes:
    return bytes(attempt.delivery.encode_part(chunk))


async def send_part(attempt: Attempt, stream: AuditedStream, chunk: int, data: bytes) -> None:
    contribution = attempt.delivery.contribution
    assert contribution is not None
    signed = sign_part(peer_identity(ROGUE), attempt.run, attempt.roster, chunk, data)
    await stream.send(wire.Part(chunk, memoryview(data), signed.statement), contribution.permit)


def sends_changed_part(change: Callable[[bytes], bytes]) -> Misbehaviour:
    async def misbehave(attempt: Attempt, stream: AuditedStream, chunk: int) -> None:
        await send_part(attempt, stream, chunk, change(encode_honest_part(attempt, chunk)))

    return misbehave


def sends_first_float32(value: float) -> Misbehaviour:
    return sends_changed_part(lambda data: np.float32(value).tobytes() + data[4:])


def sends_first_bfloat16(bits: int) -> Misbehaviour:
    """In a part with int8 or int4 codes, the first bfloat16 is the scale of the first block."""
    return sends_changed_part(lambda data: with_first_bfloat16(data, bits))


async def send_part_above_norm_bound(attempt: Attempt, stream: AuditedStream, chunk: int) -> None:
    run = attempt.run
    values_n = np.full(run.grid.length(chunk), 3 * run.charter.reduce.max_rms, np.float32)
    await send_part(attempt, stream, chunk, run.codec.encode(values_n))


async def send_part_twice(attempt: Attempt, stream: AuditedStream, chunk: int) -> None:
    for _ in range(2):
        await send_part(attempt, stream, chunk, encode_honest_part(attempt, chunk))


async def send_part_of_unknown_chunk(attempt: Attempt, stream: AuditedStream, chunk: int) -> None:
    await send_part(attempt, stream, chunk=10**6, data=encode_honest_part(attempt, chunk))


async def send_part_as_everybodys_sum(attempt: Attempt, stream: AuditedStream, chunk: int) -> None:
    """Try to give the rogue's own numbers the weight of all peers."""
    everyone = attempt.roster.bitmap(range(len(attempt.roster.participants)))
    permit = attempt.request_permit(attempt.roster.members_in(everyone), stream.remote)
    forged = attempt.inspector.sign(wire.Sum(chunk, everyone, memoryview(encode_honest_part(attempt, chunk))))
    await stream.send(forged, permit)  # pyright: ignore


# Parts of the reasons that owners give.
WRONG_SIZE = "bytes where"
NOT_FINITE = "not finite or out of range"
ZERO_SCALE = "scale zero whose codes are not zero"
BAD_SCALE = "a scale that is negative, not finite or out of range"
BAD_CHUNK = "does not exist or was sent before"


def test_huge_scale_constant_equals_1e38() -> None:
    # A bfloat16 is the upper half of a float32.
    assert np.uint32(HUGE_BFLOAT16 << 16).view(np.float32) == pytest.approx(1e38, rel=0.01)


@pytest.mark.parametrize(
    ("codec", "misbehave", "reason"),
    [
        pytest.param("int8", sends_changed_part(lambda data: data[:-1]), WRONG_SIZE, id="too short"),
        pytest.param("int8", sends_changed_part(lambda data: data + b"\0"), WRONG_SIZE, id="too long"),
        pytest.param("int8", sends_changed_part(lambda data: b""), WRONG_SIZE, id="empty", marks=LAB),
        pytest.param("float32", sends_first_float32(np.nan), NOT_FINITE, id="NaN, float32"),
        pytest.param("float32", sends_first_float32(-np.inf), NOT_FINITE, id="infinity, float32", marks=LAB),
        pytest.param("bfloat16", sends_first_bfloat16(NAN_BFLOAT16), NOT_FINITE, id="NaN, bfloat16", marks=LAB),
        pytest.param("bfloat16", sends_first_bfloat16(INFINITE_BFLOAT16), NOT_FINITE, id="infinity, bfloat16"),
        pytest.param("int8", sends_first_bfloat16(0), ZERO_SCALE, id="zero scale"),
        pytest.param("int4", sends_first_bfloat16(0), ZERO_SCALE, id="zero scale, int4", marks=LAB),
        pytest.param("int8", sends_first_bfloat16(HUGE_BFLOAT16), BAD_SCALE, id="scale of 1e38", marks=LAB),
        pytest.param("int4", sends_first_bfloat16(HUGE_BFLOAT16), BAD_SCALE, id="scale of 1e38, int4"),
        pytest.param("int8", sends_first_bfloat16(NAN_BFLOAT16), BAD_SCALE, id="scale of NaN"),
        pytest.param("int8", send_part_above_norm_bound, "norm bound", id="above the norm bound"),
        pytest.param(
            "float32", send_part_above_norm_bound, "norm bound", id="above the norm bound, float32", marks=LAB
        ),
        pytest.param("int8", send_part_twice, BAD_CHUNK, id="the same chunk twice"),
        pytest.param("int8", send_part_of_unknown_chunk, BAD_CHUNK, id="unknown chunk"),
        pytest.param("int8", send_part_as_everybodys_sum, "peers that its sender does not speak for", id="forged sum"),
    ],
)
@in_virtual_time
async def test_invalid_part_is_refused_and_the_round_continues_without_it(
    codec: str, misbehave: Misbehaviour, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    real_send_parts = exchange._send_parts

    async def send_parts(attempt: Attempt, stream: AuditedStream, chunks: list[int]) -> None:
        if is_rogue(attempt) and chunks and attempt.delivery.contribution is not None:
            await misbehave(attempt, stream, chunks[0])
            await asyncio.sleep(1000)
        await real_send_parts(attempt, stream, chunks)

    monkeypatch.setattr(exchange, "_send_parts", send_parts)

    sim = await start_swarm_with_rogue(codec)
    last_round = await until_honest_peers_have_led(sim, rounds=2)

    refusals = swarm_events(sim, events.FrameRefused, HONEST)
    assert {refusal.peer for refusal in refusals} == {ROGUE_ID}
    for refusal in refusals:
        assert reason in refusal.reason
    lost_senders = {event.peer for event in swarm_events(sim, events.PeerLost, HONEST) if event.role == "sender"}
    assert ROGUE_ID in lost_senders
    check_only_rogue_is_left_out(sim, rounds=last_round)
    await finish_and_check(sim)


@in_virtual_time
async def test_peer_that_joins_twice_appears_once_in_the_roster() -> None:
    sim = await start_swarm(consortium_charter(3), seed=1, until_round=2)
    rogue = RogueNewcomer(sim)

    # A join may come too late for its round, so the rogue keeps trying until it is in a roster.
    while not any(NEWCOMER_ID in roster.peers for roster in swarm_events(sim, events.RosterReady)):
        ctx = round_context(sim, 0)
        leader = choose_peer(sim, leads=True)
        join = rogue.make_join(ctx, ctx.ballot(1))
        await rogue.send(leader, join)
        await rogue.send(leader, join)
        await asyncio.sleep(0.2)
        assert sim.committed(0) < 50, "the rogue never gets into a roster"

    for roster in swarm_events(sim, events.RosterReady):
        assert roster.peers.count(NEWCOMER_ID) <= 1
    await sim.until_round(latest_round(sim) + 3, within_s=120)
    await finish_and_check(sim)


@in_virtual_time
async def test_frames_of_another_round_change_nothing() -> None:
    sim = await start_swarm(consortium_charter(3), seed=1, until_round=3)
    rogue = RogueNewcomer(sim)
    ctx = round_context(sim, 0)
    part = wire.encode(wire.Part(0, memoryview(bytes(100))))

    # A stream for a round far ahead is refused.
    await rogue.send(0, wire.OpenReduce(ctx.round + 5, ctx.ballot(1)))
    await wait_until(lambda: refusal_reasons(sim, [0]), every_s=0.01, within_s=100)
    assert "not near" in sim.peers[0].events_of(events.FrameRefused)[-1].reason

    # Peer 0 gets a part of a past round, and peer 1 a part of its open round, which the rogue has not joined.
    past_stream = await rogue.send(0, wire.OpenReduce(1, ctx.ballot(1)))
    await past_stream.send(part)
    other_ctx = round_context(sim, 1)
    open_stream = await rogue.send(1, wire.OpenReduce(other_ctx.round, other_ctx.ballot(1)))
    await open_stream.send(part)
    await sim.until_round(latest_round(sim) + 3, within_s=60)

    for round_number in (1, 2, 3):
        assert NEWCOMER_ID not in sim.decided(0, round_number).roster.peers
    assert [(event.peer, event.role) for event in sim.peers[0].events_of(events.PeerLost)] == [(NEWCOMER_ID, "sender")]
    assert "not in the roster" in sim.peers[1].events_of(events.FrameRefused)[-1].reason
    await finish_and_check(sim)


@pytest.mark.parametrize(
    ("value", "code"), lab_after(2, [(np.nan, "out_of_range"), (1e6, "norm_bound"), (np.inf, "out_of_range")])
)
@in_virtual_time
async def test_diverged_update_is_stopped_by_its_own_gate(
    value: float, code: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    sim = await start_swarm_with_rogue()
    real_make_update = FakeTrainer.make_update

    def diverge_in_first_rounds(trainer: FakeTrainer, head: Head) -> Update:
        update = real_make_update(trainer, head)
        if trainer is sim.trainers.get(ROGUE) and head.round < 2:
            update.update_N[7] = value
        return update

    monkeypatch.setattr(FakeTrainer, "make_update", diverge_in_first_rounds)

    await sim.until_round(4, within_s=120)

    denials = sim.peers[ROGUE].events_of(events.UpdateDenied)
    assert {denial.code for denial in denials} == {code}
    assert not refusal_reasons(sim, HONEST), "a diverged update has left its peer"
    # Later updates are counted, because nothing of the bad ones is carried forward.
    commits = sim.peers[0].events_of(events.RoundCommitted)
    counted_rounds = [commit.round for commit in commits if ROGUE_ID in commit.contributors]
    assert counted_rounds
    assert min(counted_rounds) > max(denial.round for denial in denials)
    await finish_and_check(sim)


@pytest.mark.parametrize("policy", ["uniform", "tokens"])
@in_virtual_time
async def test_claim_of_a_billion_tokens_gets_no_more_weight_than_the_cap(
    policy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    sim = Simulation(change_charter(consortium_charter(4), weights={"policy": policy, "cap_percent": 40}), seed=1)
    real_make_update = FakeTrainer.make_update

    def inflate_claim(trainer: FakeTrainer, head: Head) -> Update:
        update = real_make_update(trainer, head)
        return replace(update, tokens=10**9) if trainer is sim.trainers.get(ROGUE) else update

    monkeypatch.setattr(FakeTrainer, "make_update", inflate_claim)

    await start_peers(sim, HONEST)
    await sim.start(ROGUE, training_s=lambda: 0.25)
    await sim.until_round(3)

    roster = sim.decided(0, 3).roster
    rogue_index = roster.index[ROGUE_ID]
    claims = [participant.tokens for participant in roster.participants]
    assert claims[rogue_index] == 10**9
    assert sum(claims) < 10**9 + 10_000, "the other peers' claims are honest"

    rogue_share = roster.weights[rogue_index] / sum(roster.weights)
    if policy == "uniform":
        assert rogue_share == 1 / 4
        capped_members = ()
    else:
        assert rogue_share <= 0.4
        capped_members = (roster.participants[rogue_index].member,)
    for event in swarm_events(sim, events.RosterReady, HONEST):
        if event.round > 1:
            assert event.capped == capped_members
    await finish_and_check(sim)
