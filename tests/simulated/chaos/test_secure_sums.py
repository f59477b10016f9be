"""Tests that secure sums in a simulated swarm are exact, equal everywhere, and safe if a peer dies in any phase.

Each peer quantises its update to 16-bit codes, masks them, and sends them to the owners in *parts*. Masks are shared
within a region, or across regions if the charter says so. Once all contributors have acknowledged the sum, each reveals
its own *self-mask*, which opens the sum. Its update is then *spent*, and must never enter another sum.

`SecureSumTap` fails if a self-mask goes out too early, and `track_spent_updates` if a spent update is used again.
"""

import asyncio
from functools import partial

import numpy as np
import pytest

from swarm import events
from swarm.charter.manifest import Charter, SecureSum
from swarm.net import wire
from swarm.reduce.secure.parts import MaskedParts
from swarm.round.attempts.followers import FollowerConnection
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.permit import Denied
from swarm.sovereignty.privacy import Receipt
from swarm.sovereignty.reasons import Reason
from swarm.vector.secure_codes import Uint16Vector
from tests.legacy_charters import legacy_charter
from tests.long import LONG, long_after
from tests.simulated.chaos.rogue import omit_one_join
from tests.simulated.chaos.secure_tap import SecureSumTap, committed_mean, track_spent_updates
from tests.simulated.swarm_helpers import (
    contributors_by_chunk,
    id_of,
    ids_of,
    in_virtual_time,
    round_context,
    swarm_events,
)
from tests.simulation import Simulation

MIN_CONTRIBUTORS = 3
BYTES_PER_CODE = 2
BOTH_MASKING_SCOPES = pytest.mark.parametrize("across_regions", [False, True], ids=["by region", "across regions"])


def six_peer_charter(*, across_regions: bool, codec: str = "int8") -> Charter:
    """Return a charter whose two regions each have just enough peers for a sum."""
    rule = SecureSum(block_elements=64, initial_rms=0.1, across_regions=across_regions)
    return legacy_charter(6, aggregation=rule, min_contributors=MIN_CONTRIBUTORS, codec=codec)


def eight_peer_charter(*, across_regions: bool) -> Charter:
    """Return a charter whose two regions can each lose one peer."""
    rule = SecureSum(block_elements=64, initial_rms=0.1, across_regions=across_regions)
    return legacy_charter(8, elements=700, chunk_elements=192, aggregation=rule, min_contributors=MIN_CONTRIBUTORS)


async def start_peer(sim: Simulation, number: int) -> None:
    """Start a peer. The first half of the peers are in one region, and the second half in the other."""
    is_in_first_half = number < len(sim.charter.genesis.peers) // 2
    await sim.start(number, jurisdiction="DE" if is_in_first_half else "JP")


async def start_all_peers(sim: Simulation) -> None:
    for number in range(len(sim.charter.genesis.peers)):
        await start_peer(sim, number)


def install_tap(sim: Simulation) -> SecureSumTap:
    tap = SecureSumTap(sim)
    sim.network.on_frame = tap.on_frame
    return tap


def quantised_update(sim: Simulation, number: int) -> np.ndarray:
    """Return what a peer has put into its current sum: its update, less the errors of quantising it."""
    reduction = round_context(sim, number).aggregator.reduction
    assert reduction is not None
    parts = reduction.delivery
    assert isinstance(parts, MaskedParts)
    assert parts.contribution is not None
    errors_N = np.concatenate([parts._part_errors.get(chunk) for chunk in range(sim.run_info.grid.chunks)])
    return parts.contribution.x_N.astype(np.float64) - errors_N


@BOTH_MASKING_SCOPES
@in_virtual_time
async def test_the_committed_mean_is_that_of_everybodys_codes_exactly(across_regions: bool) -> None:
    rounds = 3
    sim = Simulation(six_peer_charter(across_regions=across_regions, codec="float32"), seed=3, rounds=rounds)
    # With slow disks, other peers' self-masks arrive before a peer has stored that its own update is spent.
    sim.write_s = lambda: sim.random.uniform(0.0, 0.4)
    await start_all_peers(sim)
    tap = install_tap(sim)
    updates: dict[tuple[int, int], np.ndarray] = {}

    def record_update(number: int, event: events.AnyEvent) -> None:
        if isinstance(event, events.Reduced):
            updates[event.round, number] = quantised_update(sim, number)

    for number, peer in sim.peers.items():
        peer.on_event = partial(record_update, number)

    await sim.until_round(rounds)

    for round_number in range(1, rounds + 1):
        for contributors in contributors_by_chunk(sim.decided(0, round_number)):
            assert contributors == ids_of(sim.peers)
        expected_N = np.mean([updates[round_number, number] for number in sim.peers], axis=0)
        np.testing.assert_allclose(committed_mean(sim, round_number), expected_N, atol=2e-4)

    # Every peer has revealed one self-mask in each round.
    assert tap.revealed.keys() == ids_of(sim.peers)
    assert all(len(sums) == rounds for sums in tap.revealed.values())

    # Parts are 16-bit codes that look uniformly random. Only the last chunk is shorter than the others.
    grid = sim.run_info.grid
    full_part_bytes = BYTES_PER_CODE * grid.length(0)
    last_part_bytes = BYTES_PER_CODE * grid.length(grid.chunks - 1)
    parts = [part.data for _sender, part in tap.parts]
    assert {len(part) for part in parts} == {full_part_bytes, last_part_bytes}
    codes = np.concatenate([np.frombuffer(part, "<u2") for part in parts if len(part) == full_part_bytes])
    assert abs(codes.mean() - (2**16 - 1) / 2) < 400
    sim.check()
    await sim.finish()


@pytest.mark.parametrize(
    ("frame_kind", "nth_frame", "across_regions"),
    [
        pytest.param("Part", 2, True, id="while sending parts"),
        pytest.param("SelfMaskIs", 1, False, id="at its first self-mask"),
        pytest.param("ChunkResult", 2, False, id="while returning results"),
        pytest.param("OpenReduce", 1, False, id="before sending parts", marks=LONG),
        pytest.param("KeptIs", 1, False, id="while confirming parts as an owner", marks=LONG),
        pytest.param("AllKeptIs", 1, True, id="while acknowledging the sum", marks=LONG),
        pytest.param("SelfMaskIs", 2, True, id="at its second self-mask", marks=LONG),
    ],
)
@in_virtual_time
async def test_a_death_in_any_phase_costs_at_most_an_update(
    frame_kind: str, nth_frame: int, across_regions: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The survivors abandon that sum, train again if their updates are spent, and commit without the dead peer."""
    victim = 1
    spent_updates = track_spent_updates(monkeypatch)
    sim = Simulation(eight_peer_charter(across_regions=across_regions), seed=5, rounds=3)
    await start_all_peers(sim)
    await sim.until_round(1)
    survivors = [number for number in sim.peers if number != victim]

    tap = SecureSumTap(sim, kind=frame_kind, source=id_of(victim), nth=nth_frame)
    sim.network.on_frame = tap.on_frame
    await sim.until_round(3, *survivors)

    assert tap.has_struck
    assert spent_updates
    abandoned_sums = swarm_events(sim, events.SecureSumEnded, survivors)
    assert {event.code for event in abandoned_sums} <= {"member_lost", "too_late", "incomplete"}
    for round_number in (2, 3):
        assert len(set(sim.decided(0, round_number).value.contributors)) == 1, "all chunks count the same peers"
    sim.check()
    await sim.finish()


@pytest.mark.parametrize(("seed", "across_regions"), long_after(1, [(11, False), (12, True)]))
@in_virtual_time
async def test_random_deaths_and_restarts_never_reuse_a_spent_update(
    seed: int, across_regions: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    track_spent_updates(monkeypatch)
    sim = Simulation(eight_peer_charter(across_regions=across_regions), seed=seed, rounds=6)
    sim.write_s = lambda: sim.random.uniform(0.0, 0.3)
    await start_all_peers(sim)

    for _ in range(3):
        await asyncio.sleep(sim.random.uniform(1.0, 6.0))
        victim = sim.random.randrange(len(sim.peers))
        sim.kill(victim)
        await asyncio.sleep(sim.random.uniform(2.0, 8.0))
        await start_peer(sim, victim)
    await sim.until_round(6)

    sim.check()
    await sim.finish()


@in_virtual_time
async def test_a_wrong_mask_ends_the_sum_and_new_updates_make_the_next_one(monkeypatch: pytest.MonkeyPatch) -> None:
    liar = 1
    rounds = 2
    spent_updates = track_spent_updates(monkeypatch)
    sim = Simulation(six_peer_charter(across_regions=False), seed=13, rounds=rounds)
    real_masked = MaskedParts.masked
    spoilt_sum_id: bytes | None = None

    def spoil_first_sum_of_round_2(parts: MaskedParts, chunk: int) -> Uint16Vector:
        nonlocal spoilt_sum_id
        codes_n = real_masked(parts, chunk)
        roster = parts.driver.roster
        if roster.peers[parts.driver.index] != id_of(liar) or roster.round != 2:
            return codes_n
        if spoilt_sum_id is None:
            spoilt_sum_id = parts.driver.masking_groups.sum_id
        if parts.driver.masking_groups.sum_id != spoilt_sum_id:
            return codes_n
        garbage_n = np.arange(codes_n.size).astype(np.uint16) * np.uint16(977)
        return codes_n + garbage_n

    monkeypatch.setattr(MaskedParts, "masked", spoil_first_sum_of_round_2)

    await start_all_peers(sim)
    await sim.until_round(rounds)

    abandoned_sums = swarm_events(sim, events.SecureSumEnded)
    assert "out_of_range" in {event.code for event in abandoned_sums}
    assert any(event.is_spent for event in abandoned_sums)
    # Besides one update for each peer and round, at least the liar's region has spent updates in the failed sum.
    assert len(spent_updates) >= rounds * len(sim.peers) + MIN_CONTRIBUTORS
    sim.check()
    await sim.finish()


@in_virtual_time
async def test_update_denied_by_its_gate_is_not_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    denied_peer = 1
    rounds = (1, 2)
    sim = Simulation(eight_peer_charter(across_regions=False), seed=29, rounds=len(rounds))

    def check_privacy_budget(gate: Gate, receipt: Receipt | None) -> Denied | None:
        if gate is round_context(sim, denied_peer).peer.gate:
            return Denied(Reason.PRIVACY_BUDGET_SPENT, "spent")
        return None

    monkeypatch.setattr(Gate, "_check_privacy_budget", check_privacy_budget)

    await start_all_peers(sim)
    await sim.until_round(len(rounds))

    denials = sim.peers[denied_peer].events_of(events.UpdateDenied)
    assert tuple(denial.round for denial in denials) == rounds
    assert {denial.code for denial in denials} == {"privacy_budget_spent"}
    for round_number in rounds:
        decided = sim.decided(0, round_number)
        assert decided.roster.ballot.attempt == 1
        for contributors in contributors_by_chunk(decided):
            assert contributors == set(decided.roster.peers) - {id_of(denied_peer)}
    assert not swarm_events(sim, events.SecureSumEnded)
    sim.check()
    await sim.finish()


@in_virtual_time
async def test_a_leader_that_signs_two_rosters_gets_no_self_mask(monkeypatch: pytest.MonkeyPatch) -> None:
    """In the very first attempt, some followers get a roster that lacks one peer."""
    rounds = 2
    sim = Simulation(eight_peer_charter(across_regions=True), seed=17, rounds=rounds)
    real_send = FollowerConnection.send
    deceived_followers = set[str]()

    def send(follower: FollowerConnection, frame: wire.Frame) -> None:
        is_first_attempt = follower.join.round == 1 and follower.join.ballot.attempt == 1
        is_in_deceived_half = int(follower.peer[-1], 36) % 2 == 1  # an arbitrary half, by the id's last character
        if isinstance(frame, wire.RosterClosed) and is_first_attempt and is_in_deceived_half:
            frame = omit_one_join(sim, frame, recipient=follower.peer)
            deceived_followers.add(follower.peer)
        real_send(follower, frame)

    monkeypatch.setattr(FollowerConnection, "send", send)

    await start_all_peers(sim)
    tap = install_tap(sim)
    await sim.until_round(rounds)

    assert deceived_followers
    abandoned_sums = swarm_events(sim, events.SecureSumEnded)
    assert abandoned_sums
    assert not any(event.is_spent for event in abandoned_sums)
    assert all(len(sums) == rounds for sums in tap.revealed.values()), "only the committed sums were opened"
    sim.check()
    await sim.finish()


@in_virtual_time
async def test_region_with_too_few_members_contributes_nothing_and_the_others_continue() -> None:
    large_region = (0, 1, 2, 3)
    small_region = (4, 5)
    sim = Simulation(six_peer_charter(across_regions=False), seed=7, rounds=2)
    for number in large_region + small_region:
        await sim.start(number, jurisdiction="DE" if number in large_region else "JP")
    tap = install_tap(sim)

    await sim.until_round(2)

    assert contributors_by_chunk(sim.decided(0, 2))[0] == ids_of(large_region)
    assert ids_of(small_region).isdisjoint(sender for sender, _part in tap.parts)
    assert ids_of(small_region).isdisjoint(tap.revealed)
    assert {denial.code for denial in sim.peers[4].events_of(events.UpdateDenied)} == {"not_masked"}
    sim.check()
    await sim.finish()


@BOTH_MASKING_SCOPES
@in_virtual_time
async def test_a_region_in_which_nobody_can_be_dialled_keeps_its_updates(across_regions: bool) -> None:
    """No peer could sum the region's parts, so the other region continues without them."""
    dialable_region = (0, 1, 2)
    undialable_region = (3, 4, 5)
    sim = Simulation(six_peer_charter(across_regions=across_regions), seed=7, rounds=2)
    for number in dialable_region:
        await sim.start(number, jurisdiction="DE")
    for number in undialable_region:
        await sim.start(number, jurisdiction="JP", dialable=False)

    await sim.until_round(2)

    decided = sim.decided(0, 2)
    assert contributors_by_chunk(decided)[0] == ids_of(dialable_region)
    assert len(decided.roster.peers) == len(sim.peers)
    sim.check()
    await sim.finish()


@in_virtual_time
async def test_clipped_part_of_an_update_is_carried_into_later_rounds() -> None:
    """The range of the codes is far too small at first. It grows with the mean, and the clipped rest follows."""
    rule = SecureSum(block_elements=64, initial_rms=1e-4, floor_rms=1e-5, kappa=4.0)
    first_range = rule.kappa * rule.initial_rms
    charter = legacy_charter(6, aggregation=rule, min_contributors=MIN_CONTRIBUTORS, codec="float32")
    sim = Simulation(charter, seed=9, rounds=4)

    await start_all_peers(sim)
    await sim.until_round(4)

    assert np.abs(committed_mean(sim, 1)).max() <= 1.01 * first_range
    assert np.abs(committed_mean(sim, 4)).max() > 10 * first_range
    sim.check()
    await sim.finish()
