"""Tests that a swarm refuses or outlasts one misbehaving admitted peer, and reports it in its events.

One of four peers is the rogue. The others must keep committing rounds and hold the same base, without accepting the
rogue's bad parts.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace

import msgspec
import numpy as np
import pytest

from benchmarks.memory_network import Link, run_virtual
from benchmarks.shared_work import memoised
from swarm import events
from swarm.compat.charters import ONE_PROTOCOL
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.node.training.interface import Update
from swarm.reduce import exchange as exchanges
from swarm.reduce.attempt import Attempt
from swarm.reduce.plan import ReducePlan
from swarm.reduce.reduction import Reduction
from swarm.round.deadlines import AdaptiveDeadlines, Phase
from swarm.storage.head import Head
from tests.long import LONG, lab_after, long_after
from tests.simulated.chaos.bad_frames import HONEST, NAN_BF16, ROGUE, first_scale, four
from tests.simulated.chaos.rogue import Rogue, ctx_of, until
from tests.simulation import CREATED_S, FakeTrainer, SimPeer, Simulation, make_charter, peer_identity

Misdeed = Callable[[Attempt, AuditedStream, Sequence[int]], Awaitable[None]]


def body(attempt: Attempt, chunk: int) -> bytearray:
    return bytearray(attempt.delivery.encode_part(chunk))


async def send(attempt: Attempt, stream: AuditedStream, chunk: int, data: bytes) -> None:
    contribution = attempt.delivery.contribution
    assert contribution is not None
    await stream.send(wire.Part(chunk, memoryview(data)), contribution.permit)


def with_data(change: Callable[[bytearray], bytes | bytearray]) -> Misdeed:
    """A misdeed: the first part is sent with changed bytes."""

    async def misdeed(attempt: Attempt, stream: AuditedStream, chunks: Sequence[int]) -> None:
        await send(attempt, stream, chunks[0], bytes(change(body(attempt, chunks[0]))))

    return misdeed


def first_float(value: float) -> Callable[[bytearray], bytearray]:
    def change(data: bytearray) -> bytearray:
        data[:4] = np.float32(value).tobytes()
        return data

    return change


def first_bfloat16(bits: int) -> Callable[[bytearray], bytearray]:
    return first_scale(bits)


def loud(attempt: Attempt, chunk: int) -> bytes:
    """A well-formed part far above the norm bound."""
    length = attempt.run.grid.length(chunk)
    return attempt.run.codec.encode(np.full(length, 3 * attempt.run.charter.reduce.max_rms, np.float32))


async def too_loud(attempt: Attempt, stream: AuditedStream, chunks: Sequence[int]) -> None:
    await send(attempt, stream, chunks[0], loud(attempt, chunks[0]))


async def same_chunk_twice(attempt: Attempt, stream: AuditedStream, chunks: Sequence[int]) -> None:
    for _ in range(2):
        await send(attempt, stream, chunks[0], bytes(body(attempt, chunks[0])))


async def chunk_that_is_not_there(attempt: Attempt, stream: AuditedStream, chunks: Sequence[int]) -> None:
    await send(attempt, stream, 10**6, bytes(body(attempt, chunks[0])))


async def a_sum_for_others(attempt: Attempt, stream: AuditedStream, chunks: Sequence[int]) -> None:
    """Sends a sum in everybody's name: the rogue's own numbers with the weight of all peers."""
    everyone = attempt.roster.bitmap(range(len(attempt.roster.participants)))
    permit = attempt.request_permit(attempt.roster.members_in(everyone), stream.remote)
    forged = attempt.inspector.sign(wire.Sum(chunks[0], everyone, memoryview(body(attempt, chunks[0]))))
    await stream.send(forged, permit)  # pyright: ignore


INF_BF16 = 0x7F80
SCALE_1E38_BF16 = 0x7E96
NOT_FINITE = "not finite or out of range"
SCALE = "a scale that is negative, not finite or out of range"
REFUSED: dict[str, tuple[str, Misdeed, str]] = {
    "wrong part size: short": ("int8", with_data(lambda data: data[:-1]), "bytes where"),
    "wrong part size: long": ("int8", with_data(lambda data: data + b"\0"), "bytes where"),
    "wrong part size: none": ("int8", with_data(lambda data: b""), "bytes where"),
    "NaN, float32": ("float32", with_data(first_float(float("nan"))), NOT_FINITE),
    "infinity, float32": ("float32", with_data(first_float(float("-inf"))), NOT_FINITE),
    "NaN, bfloat16": ("bfloat16", with_data(first_bfloat16(NAN_BF16)), NOT_FINITE),
    "infinity, bfloat16": ("bfloat16", with_data(first_bfloat16(INF_BF16)), NOT_FINITE),
    "zero scale, codes": ("int8", with_data(first_scale(0)), "scale zero whose codes are not zero"),
    "zero scale, codes, int4": ("int4", with_data(first_scale(0)), "scale zero whose codes are not zero"),
    "scale of 1e38": ("int8", with_data(first_scale(SCALE_1E38_BF16)), SCALE),
    "scale of 1e38, int4": ("int4", with_data(first_scale(SCALE_1E38_BF16)), SCALE),
    "scale of NaN": ("int8", with_data(first_scale(NAN_BF16)), SCALE),
    "above the norm bound": ("int8", too_loud, "norm bound"),
    "above the norm bound, float32": ("float32", too_loud, "norm bound"),
    "the same chunk twice": ("int8", same_chunk_twice, "does not exist or was sent before"),
    "a chunk that is not there": ("int8", chunk_that_is_not_there, "does not exist or was sent before"),
    "a sum for others": ("int8", a_sum_for_others, "peers that its sender does not speak for"),
}


def test_huge_scale_constant_equals_1e38() -> None:
    assert np.uint32(SCALE_1E38_BF16 << 16).view(np.float32) == pytest.approx(1e38, rel=0.01)


@pytest.mark.parametrize("name", REFUSED)
def test_invalid_part_is_refused_and_the_round_continues_without_it(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    codec, misdeed, reason = REFUSED[name]
    honest = exchanges._send_parts
    rogue = peer_identity(ROGUE).peer_id

    async def send_parts(attempt: Attempt, stream: AuditedStream, chunks: Sequence[int]) -> None:
        if attempt.roster.peers[attempt.index] == rogue and chunks and attempt.delivery.contribution is not None:
            await misdeed(attempt, stream, chunks)
            await asyncio.sleep(1000)
        await honest(attempt, stream, chunks)

    monkeypatch.setattr(exchanges, "_send_parts", send_parts)

    async def main() -> None:
        sim = await four(codec)
        await sim.until_round(4, *HONEST, within_s=120)
        refused = [event for number in HONEST for event in sim.peers[number].events_of(events.FrameRefused)]
        assert refused
        assert {event.peer for event in refused} == {rogue}
        assert all(reason in event.reason for event in refused), {event.reason for event in refused}
        lost = [event for number in HONEST for event in sim.peers[number].events_of(events.PeerLost)]
        assert any(event.peer == rogue and event.role == "sender" for event in lost)
        await check_without_rogue(sim)

    with memoised():
        run_virtual(main())


async def check_without_rogue(sim: Simulation, *, least: int = 4) -> None:
    """The rounds hold the honest peers' updates. Of the rogue's they hold only its part of its own chunks."""
    rogue = peer_identity(ROGUE).peer_id
    led_by_others = 0
    for number in range(1, least + 1):
        decided = sim.decided(0, number)
        roster = decided.roster
        value = decided.value
        if roster.ballot.leader == rogue:
            continue  # a rogue leader proposes a result of its own, and others had closed its lanes
        led_by_others += 1
        honest = {roster.index[peer_identity(n).peer_id] for n in HONEST if peer_identity(n).peer_id in roster.index}
        with_rogue = [
            b
            for b in value.contributors
            if rogue in {roster.peers[participant] for participant in roster.contributors(b)}
        ]
        assert len(with_rogue) < len(value.contributors)
        plan = ReducePlan(roster, len(value.contributors), sim.charter.reduce.levels)
        for chunk, bitmap in enumerate(value.contributors):
            if plan.owner(plan.root, chunk, set()) in honest:
                assert honest <= set(roster.contributors(bitmap)), (number, chunk, roster.contributors(bitmap))
    assert led_by_others >= 2
    await sim.finish()
    sim.check()


# --- silence ----------------------------------------------------------------------------------------------------------


@dataclass
class Silence:
    """Settings of a rogue that joins but sends no parts while `lasts`. It answers as an owner only if `serves`."""

    serves: bool = True
    lasts: bool = True


def silence(monkeypatch: pytest.MonkeyPatch, **how: bool) -> Silence:
    honest = exchanges._send_parts
    serve = Reduction.serve
    rogue = peer_identity(ROGUE).peer_id
    made = Silence(**how)

    async def send_parts(attempt: Attempt, stream: AuditedStream, chunks: Sequence[int]) -> None:
        if made.lasts and attempt.roster.peers[attempt.index] == rogue:
            await asyncio.sleep(10_000)
        await honest(attempt, stream, chunks)

    async def serve_unless_silent(self: Reduction, stream: AuditedStream) -> None:
        if made.lasts and not made.serves and self.roster.peers[self.index] == rogue:
            await asyncio.sleep(10_000)
        await serve(self, stream)

    monkeypatch.setattr(exchanges, "_send_parts", send_parts)
    monkeypatch.setattr(Reduction, "serve", serve_unless_silent)
    return made


def test_peer_that_joins_but_never_sends_parts_costs_one_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    silence(monkeypatch)

    async def main() -> None:
        sim = await four()
        await sim.until_round(3, *HONEST, within_s=120)
        late = [event for number in HONEST for event in sim.peers[number].events_of(events.PeerLost)]
        assert {event.peer for event in late if "did not come within" in event.reason} == {peer_identity(ROGUE).peer_id}
        for number in HONEST:
            for event in sim.peers[number].events_of(events.Reduced):  # the first guess of the deadline is the longest
                assert (
                    event.reduce_s <= AdaptiveDeadlines().limit_for_run(sim.run_info, Phase.REDUCE, event.attempt) + 1
                )
        await check_without_rogue(sim, least=3)

    with memoised():
        run_virtual(main())


async def unequal_links(levels: int, chunk_elements: int, link: Link | None = None, seed: int = 1) -> Simulation:
    """Four peers in two regions, which matter with two levels."""
    made = make_charter(4, chunk_elements=chunk_elements, ceiling_s=60.0)
    reduce = msgspec.structs.replace(made.reduce, levels=levels)
    sim = Simulation(msgspec.structs.replace(made, reduce=reduce), seed=seed, link=link)
    for number in (*HONEST, ROGUE):
        await sim.start(number, jurisdiction="JP" if number % 2 else "DE", training_s=lambda: 10.0)
    return sim


@pytest.mark.parametrize(
    ("levels", "chunk_elements", "serves"),
    [*long_after(0, [(1, 500, True), (1, 500, False), (2, 500, True)]), *lab_after(0, [(1, 20, True)])],
)
def test_silence_costs_no_more_in_the_fortieth_round_than_in_the_first(
    levels: int, chunk_elements: int, serves: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Deadlines do not grow by the wait for a silent peer. With small chunks it holds up the others, too."""
    silent = silence(monkeypatch, serves=serves, lasts=False)

    async def main() -> None:
        sim = await unequal_links(levels, chunk_elements)
        await sim.until_round(5)
        silent.lasts, since = True, max(map(sim.committed, HONEST)) + 1
        await sim.until_round(since + 40, *HONEST, within_s=1000)
        for number in HONEST:
            took_s = [event.reduce_s for event in sim.peers[number].events_of(events.Reduced) if event.round > since]
            # An owner that does not answer is given up half a deadline later than a sender; latencies are random.
            assert max(took_s) <= 1.5 * took_s[0] + 0.05, took_s
        await sim.finish()
        sim.check()

    with memoised():
        run_virtual(main())


@pytest.mark.parametrize(
    ("slower", "levels", "is_one_silent"),
    lab_after(1, [((2,), 1, False), ((0, 1, 2, 3), 1, True), ((0, 1, 2, 3), 1, False), ((0, 1, 2, 3), 2, False)]),
)
@LONG
def test_deadlines_adapt_to_links_that_became_slower(
    slower: Sequence[int], levels: int, is_one_silent: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Parts then come after the deadline. If that counted as silence, their senders would never be counted again."""
    silence(monkeypatch, lasts=is_one_silent)

    async def main() -> None:
        # A lone slow peer teaches nothing if it misses most rosters, as with half of all seeds.
        seed = 0 if len(slower) == 1 else 1
        sim = await unequal_links(levels, 500, Link(min_latency_s=0.2, max_latency_s=0.25), seed)
        await sim.until_round(20, *HONEST, within_s=2000)
        for number in slower:
            sim.network.slow(sim.peers[number].id, 5.0)
        since = max(map(sim.committed, HONEST))
        await sim.until_round(since + 50, *HONEST, within_s=4000)
        # A silent peer that leads gets no results, and may propose its own: leaders can, whatever the deadline.
        rogue = peer_identity(ROGUE).peer_id
        rounds = [n for n in range(since + 1, since + 51) if sim.decided(0, n).roster.ballot.leader != rogue]
        missed = [missed_in(sim, number) for number in rounds]
        assert any(missed[:5]), "the new links are too slow for the old deadline"
        assert not any(missed[-5:]), missed
        await sim.finish()
        sim.check()

    with memoised():
        run_virtual(main())


def led_by_honest_peers(sim: Simulation, rounds: int) -> list[int]:
    """A leader may leave any peer out, so rounds that the rogue has led say nothing about owners."""
    rogue = peer_identity(ROGUE).peer_id
    return [number for number in range(1, rounds + 1) if sim.decided(0, number).roster.ballot.leader != rogue]


def missed_in(sim: Simulation, number: int) -> int:
    """Parts of honest peers that a round's chunks lack, in all."""
    decided = sim.decided(0, number)
    honest = {decided.roster.index.get(peer_identity(n).peer_id) for n in HONEST}
    return sum(len(honest - set(decided.roster.contributors(bitmap))) for bitmap in decided.value.contributors)


@pytest.mark.parametrize("floor_s", [1.0, 5.0])
def test_announced_peer_that_never_joins_costs_a_deadline_and_is_reported(floor_s: float) -> None:
    async def main() -> None:
        charter = make_charter(3)
        deadlines = msgspec.structs.replace(charter.deadlines, floor_s=floor_s)
        sim = Simulation(msgspec.structs.replace(charter, deadlines=deadlines), seed=1)
        sim.training_s = lambda: 1.0
        for number in HONEST:
            await sim.start(number)
        await sim.until_round(5)
        stop = asyncio.Event()
        rogue = Rogue(sim)
        absent = peer_identity(5)

        async def announce() -> None:
            while not stop.is_set():
                entry = wire.Announcement(
                    run_id=sim.run_info.id,
                    peer=absent.peer_id,
                    region="eu",
                    passport=rogue.passport,
                    addresses=(),
                    round=max(map(sim.committed, HONEST)) + 1,
                    tokens=1,
                    tokens_per_s=1.0,
                    phase="ready",
                    at=CREATED_S + 1000 + asyncio.get_running_loop().time(),
                    dialable=True,
                    relays=(),
                    release=ONE_PROTOCOL,
                )
                sealed = wire.encode_sealed(wire.seal(absent, entry))
                sim.dht.put(absent.peer_id, sealed, 30.0)
                await asyncio.sleep(0.1)

        announcing = asyncio.create_task(announce())
        began = max(map(sim.committed, HONEST))
        await sim.until_round(began + 5, within_s=60)
        deadline_s = max(ctx_of(sim, number).limit_s(Phase.JOIN, 1) for number in HONEST)
        for number in HONEST:
            seconds = [e.seconds for e in sim.peers[number].events_of(events.RoundCommitted) if e.round > began]
            assert max(seconds) <= 2 * 0.5 + deadline_s + 2.0, seconds  # two probes a second apart end the wait
            assert not sim.peers[number].events_of(events.RoundAborted)
        lost = [event for number in HONEST for event in sim.peers[number].events_of(events.PeerLost)]
        assert 1 <= len(lost) <= 2
        assert {(event.peer, event.role) for event in lost} == {(absent.peer_id, "expected")}
        stop.set()
        await announcing
        await sim.finish()
        sim.check()

    with memoised():
        run_virtual(main())


def test_peer_that_joins_twice_appears_once_in_the_roster() -> None:
    async def main() -> None:
        sim = Simulation(make_charter(3), seed=1)
        for number in HONEST:
            await sim.start(number)
        await sim.until_round(2)
        rogue = Rogue(sim)
        while not any(rogue_is_in(peer) for peer in sim.peers.values()):
            ctx = ctx_of(sim, 0)
            leader = next(n for n in HONEST if sim.peers[n].id == ctx.ballot(1).leader)
            join = rogue.join(ctx, ctx.ballot(1))
            for _ in range(2):
                await rogue.send(leader, join)
            await asyncio.sleep(0.2)
            assert sim.committed(0) < 50
        rosters = [event.peers for peer in sim.peers.values() for event in peer.events_of(events.RosterReady)]
        assert all(peers.count(peer_identity(5).peer_id) <= 1 for peers in rosters)
        await sim.until_round(max(map(sim.committed, HONEST)) + 3, within_s=120)
        await sim.finish()
        sim.check()

    def rogue_is_in(peer: SimPeer) -> bool:
        return any(peer_identity(5).peer_id in event.peers for event in peer.events_of(events.RosterReady))

    with memoised():
        run_virtual(main())


def test_frames_of_another_round_change_nothing() -> None:
    """A lane for a round far ahead is refused and counted; one for a round that is over is closed, and shown."""

    async def main() -> None:
        sim = Simulation(make_charter(3), seed=1)
        for number in HONEST:
            await sim.start(number)
        await sim.until_round(3)
        rogue = Rogue(sim)
        ctx = ctx_of(sim, 0)
        await rogue.send(0, wire.OpenReduce(ctx.round + 5, ctx.ballot(1)))
        await until(lambda: bool(sim.peers[0].events_of(events.FrameRefused)))
        assert "not near" in sim.peers[0].events_of(events.FrameRefused)[-1].reason
        over = await rogue.send(0, wire.OpenReduce(1, ctx.ballot(1)))
        await over.send(wire.encode(wire.Part(0, memoryview(bytes(100)))))
        outside = await rogue.send(1, wire.OpenReduce(ctx_of(sim, 1).round, ctx_of(sim, 1).ballot(1)))
        await outside.send(wire.encode(wire.Part(0, memoryview(bytes(100)))))
        await sim.until_round(max(map(sim.committed, HONEST)) + 3, within_s=60)
        for number in range(1, 4):
            assert peer_identity(5).peer_id not in sim.decided(0, number).roster.peers
        stranger = peer_identity(5).peer_id
        assert [(event.peer, event.role) for event in sim.peers[0].events_of(events.PeerLost)] == [(stranger, "sender")]
        assert "not in the roster" in sim.peers[1].events_of(events.FrameRefused)[-1].reason
        await sim.finish()
        sim.check()

    with memoised():
        run_virtual(main())


# --- an update that diverged, a claim of weight -----------------------------------------------------------------------


@pytest.mark.parametrize(("value", "code"), [(np.nan, "out_of_range"), (np.inf, "out_of_range"), (1e6, "norm_bound")])
def test_diverged_update_is_stopped_by_its_own_gate(value: float, code: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its next sound updates are counted, since nothing of the bad ones is carried on."""
    honest = FakeTrainer.make_update
    rogues = list[FakeTrainer]()

    def update(self: FakeTrainer, head: Head) -> Update:
        made = honest(self, head)
        if self in rogues and head.round < 3:
            made.update_N[7] = value
        return made

    made = FakeTrainer.__init__

    def init(self: FakeTrainer, seed: int, seconds: Callable[[], float]) -> None:
        made(self, seed, seconds)
        if seed == ROGUE:
            rogues.append(self)

    monkeypatch.setattr(FakeTrainer, "__init__", init)
    monkeypatch.setattr(FakeTrainer, "make_update", update)

    async def main() -> None:
        sim = await four()
        await sim.until_round(8, within_s=120)
        denied = sim.peers[ROGUE].events_of(events.UpdateDenied)
        assert denied
        assert {event.code for event in denied} == {code}
        rogue = peer_identity(ROGUE).peer_id
        counted = {e.round for e in sim.peers[0].events_of(events.RoundCommitted) if rogue in e.contributors}
        assert counted
        assert min(counted) > max(event.round for event in denied)
        assert not any(sim.peers[number].events_of(events.FrameRefused) for number in HONEST)
        await sim.finish()
        sim.check()

    with memoised():
        run_virtual(main())


@pytest.mark.parametrize("policy", ["uniform", "tokens"])
def test_claim_of_a_billion_tokens_gets_no_more_weight_than_the_cap(
    policy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    honest = FakeTrainer.make_update

    def update(self: FakeTrainer, head: Head) -> Update:
        made = honest(self, head)
        return replace(made, tokens=10**9) if self._seconds() == 0.25 else made

    monkeypatch.setattr(FakeTrainer, "make_update", update)

    async def main() -> None:
        charter = make_charter(4)
        weights = msgspec.structs.replace(charter.weights, policy=policy, cap_percent=40)
        sim = Simulation(msgspec.structs.replace(charter, weights=weights), seed=1)
        for number in HONEST:
            await sim.start(number)
        await sim.start(ROGUE, training_s=lambda: 0.25)
        await sim.until_round(3)
        decided = sim.decided(0, 3)
        mine = decided.roster.index[peer_identity(ROGUE).peer_id]
        claims = [participant.tokens for participant in decided.roster.participants]
        assert claims[mine] == 10**9
        assert sum(claims) < 10**9 + 10_000
        share = decided.roster.weights[mine] / sum(decided.roster.weights)
        assert share == 0.25 if policy == "uniform" else share <= 0.4
        capped = () if policy == "uniform" else (decided.roster.participants[mine].member,)
        for number in HONEST:
            assert all(
                event.capped == capped for event in sim.peers[number].events_of(events.RosterReady) if event.round > 1
            )
        await sim.finish()
        sim.check()

    with memoised():
        run_virtual(main())


@pytest.mark.parametrize("levels", [1, 2])
@LONG
def test_silent_peer_does_not_cause_other_peers_parts_to_be_dropped(
    levels: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Owners hold senders back while their first chunks wait for the silent peer. Parts held back are not late."""
    silence(monkeypatch)
    monkeypatch.setattr("swarm.reduce.attempt.WINDOW_CHUNKS", 3)

    async def main() -> None:
        sim = await unequal_links(levels, 20)
        await sim.until_round(6, *HONEST, within_s=1000)
        led = led_by_honest_peers(sim, 6)
        assert len(led) >= 3
        assert [missed_in(sim, number) for number in led] == [0] * len(led)
        await sim.finish()
        sim.check()

    with memoised():
        run_virtual(main())
