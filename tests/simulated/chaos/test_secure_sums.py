"""Tests that secure sums in a simulated swarm are exact, equal everywhere, and safe if a peer dies in any phase.

A tap on the network sees every frame. The tests demand that no self-mask is revealed before all contributors have
acknowledged its sum, that each self-mask belongs to one sum, and that masked parts look uniformly random.
"""

import asyncio

import msgspec
import numpy as np
import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.charter.manifest import Charter, SecureSum
from swarm.net import wire
from swarm.reduce.secure.parts import MaskedParts
from swarm.round.followers import FollowerConnection
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.permit import Denied
from swarm.sovereignty.privacy import Receipt
from swarm.sovereignty.reasons import Reason
from swarm.vector.secure_codes import Uint16Vector
from tests.long import long_after
from tests.simulated.chaos.secure_tap import SecureSumTap, context, track_spent_updates
from tests.simulation import SimPeer, Simulation, make_charter

PEERS = 6
WIDE_PEERS = 8
WIDE = pytest.mark.parametrize("across", [False, True], ids=["by region", "across regions"])


def charter(across: bool, codec: str = "int8") -> Charter:
    rule = SecureSum(block_elements=64, initial_rms=0.1, across_regions=across)
    return make_charter(PEERS, aggregation=rule, min_contributors=3, codec=codec)


def wide_charter(across: bool) -> Charter:
    rule = SecureSum(block_elements=64, initial_rms=0.1, across_regions=across)
    return make_charter(WIDE_PEERS, elements=700, chunk_elements=192, aggregation=rule, min_contributors=3)


async def started(sim: Simulation, peers: int = PEERS) -> None:
    for number in range(peers):
        await sim.start(number, jurisdiction="DE" if number < peers // 2 else "JP")


@WIDE
def test_the_committed_mean_is_that_of_everybodys_codes_exactly(across: bool) -> None:
    """With a codec that loses nothing: mean of x - lost over the whole roster, in every chunk, in every round."""

    async def main() -> None:
        sim = Simulation(charter(across, "float32"), seed=3, rounds=3)
        sim.write_s = lambda: sim.random.uniform(0.0, 0.4)  # others' self-masks come before one's own is noted on disk
        given: dict[tuple[int, int], np.ndarray] = {}

        def watch(peer: SimPeer, event: events.AnyEvent) -> None:
            if isinstance(event, events.Reduced):
                reduction = context(peer).aggregator.reduction
                assert reduction is not None
                delivery = reduction.delivery
                assert isinstance(delivery, MaskedParts)
                made = delivery.contribution
                assert made is not None
                lost_N = np.concatenate([delivery._part_errors.get(chunk) for chunk in range(sim.run_info.grid.chunks)])
                given[event.round, peer.number] = made.x_N.astype(np.float64) - lost_N

        await started(sim)
        for peer in sim.peers.values():
            peer.on_event = lambda event, peer=peer: watch(peer, event)
        tap = SecureSumTap(sim)
        sim.network.on_frame = tap.on_frame
        await sim.until_round(3)
        run = sim.run_info
        for round_number in (1, 2, 3):
            decided = sim.decided(0, round_number)
            assert set(decided.value.contributors) == {decided.roster.bitmap(range(PEERS))}
            results = sim.peers[0].disk.results[decided.digest]
            mean_N = np.concatenate([run.result_codec.decode(data, len(data) // 4) for data in results])
            expected_N = np.mean([given[round_number, number] for number in range(PEERS)], axis=0)
            np.testing.assert_allclose(mean_N, expected_N, atol=2e-4)
        assert all(len(groups) == 3 for groups in tap.revealed.values())
        assert len(tap.revealed) == PEERS
        sizes = {len(part.data) for _, part in tap.parts}
        assert sizes == {2 * run.grid.length(0), 2 * run.grid.length(run.grid.chunks - 1)}, "16 bits per element"
        codes = np.concatenate([np.frombuffer(part.data, "<u2") for _, part in tap.parts if len(part.data) == 1024])
        assert abs(codes.mean() - 32767.5) < 400, "parts look uniform"
        sim.check()
        await sim.finish()

    run_virtual(main())


DEATHS = [
    ("Part", 2, True),
    ("SelfMaskIs", 1, False),
    ("ChunkResult", 2, False),
    ("OpenReduce", 1, False),
    ("KeptIs", 1, False),
    ("AllKeptIs", 1, True),
    ("SelfMaskIs", 2, True),
]
"""The kind and the number of the frame at which a peer dies, and whether all regions mask together."""


@pytest.mark.parametrize(("kind", "nth", "across"), long_after(3, DEATHS))
def test_a_death_in_any_phase_costs_at_most_an_update(
    kind: str, nth: int, across: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The survivors end that sum with a code, train anew if they had revealed, and commit without the dead peer."""
    spent = track_spent_updates(monkeypatch)

    async def main() -> None:
        sim = Simulation(wide_charter(across), seed=5, rounds=3)  # four peers a region, so three survivors suffice
        await started(sim, WIDE_PEERS)
        await sim.until_round(1)
        tap = SecureSumTap(sim, kind, sim.peers[1].id, nth)
        sim.network.on_frame = tap.on_frame
        survivors = [number for number in range(WIDE_PEERS) if number != 1]
        await sim.until_round(3, *survivors)
        assert tap.has_struck
        ended = [event for number in survivors for event in sim.peers[number].events_of(events.SecureSumEnded)]
        assert {event.code for event in ended} <= {"member_lost", "too_late", "incomplete"}
        for number in (2, 3):
            assert len(set(sim.decided(survivors[0], number).value.contributors)) == 1
        sim.check()
        await sim.finish()

    run_virtual(main())
    assert spent, "somebody revealed a self-mask"


@pytest.mark.parametrize("seed", long_after(1, [11, 12]))
def test_random_deaths_and_restarts_never_reuse_a_spent_update(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    track_spent_updates(monkeypatch)

    async def main() -> None:
        sim = Simulation(wide_charter(seed % 2 == 0), seed=seed, rounds=6)
        sim.write_s = lambda: sim.random.uniform(0.0, 0.3)
        await started(sim, WIDE_PEERS)
        for _ in range(3):
            await asyncio.sleep(sim.random.uniform(1.0, 6.0))
            number = sim.random.randrange(WIDE_PEERS)
            sim.kill(number)
            await asyncio.sleep(sim.random.uniform(2.0, 8.0))
            await sim.start(number, jurisdiction="DE" if number < WIDE_PEERS // 2 else "JP")
        await sim.until_round(6)
        sim.check()
        await sim.finish()

    run_virtual(main())


def test_a_wrong_mask_ends_the_sum_and_new_updates_make_the_next_one(monkeypatch: pytest.MonkeyPatch) -> None:
    spent = track_spent_updates(monkeypatch)
    masked = MaskedParts.masked
    liars = set[bytes]()

    async def main() -> None:
        sim = Simulation(charter(False), seed=13, rounds=2)

        def lying(self: MaskedParts, chunk: int) -> Uint16Vector:
            found = masked(self, chunk)
            ctx = context(sim.peers[1])
            group = self.driver.masking_groups.sum_id
            is_liar = ctx.aggregator.reduction is not None and ctx.aggregator.reduction.delivery is self
            if is_liar and ctx.round == 2 and (not liars or group in liars):
                liars.add(group)
                return found + np.arange(found.size).astype(np.uint16) * np.uint16(977)
            return found

        monkeypatch.setattr(MaskedParts, "masked", lying)
        await started(sim)
        await sim.until_round(2)
        ended = [event for peer in sim.peers.values() for event in peer.events_of(events.SecureSumEnded)]
        assert "out_of_range" in {event.code for event in ended}
        assert any(event.is_spent for event in ended)
        assert len(spent) >= 2 * PEERS + 3, "those who had revealed made other updates"
        sim.check()
        await sim.finish()

    run_virtual(main())


def test_update_denied_by_its_gate_is_not_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """A gate keeps an update back, as with a spent privacy budget. The others sum without it in the first attempt, and
    the denial is on record.
    """

    def unpaid(self: Gate, receipt: Receipt | None) -> Denied | None:
        is_spent = self is context(sims[0].peers[1]).peer.gate
        return Denied(Reason.PRIVACY_BUDGET_SPENT, "spent") if is_spent else None

    async def main() -> None:
        sim = Simulation(wide_charter(False), seed=29, rounds=3)
        sims.append(sim)
        await started(sim, WIDE_PEERS)
        await sim.until_round(3)
        kept = sim.peers[1]
        assert [(event.round, event.code) for event in kept.events_of(events.UpdateDenied)] == [
            (number, "privacy_budget_spent") for number in (1, 2, 3)
        ]
        for number in (1, 2, 3):
            decided = sim.decided(0, number)
            assert decided.roster.ballot.attempt == 1
            assert set(decided.value.contributors) == {
                decided.roster.bitmap(
                    participant for participant, peer in enumerate(decided.roster.peers) if peer != kept.id
                )
            }
        assert not any(peer.events_of(events.SecureSumEnded) for peer in sim.peers.values())
        sim.check()
        await sim.finish()

    sims = list[Simulation]()
    monkeypatch.setattr(Gate, "_check_privacy_budget", unpaid)
    run_virtual(main())


def test_a_leader_that_signs_two_rosters_gets_no_self_mask(monkeypatch: pytest.MonkeyPatch) -> None:
    """Some followers get a roster that lacks one join, so no sum of either roster is ever opened."""

    async def main() -> None:
        sim = Simulation(wide_charter(True), seed=17, rounds=2)
        tell = FollowerConnection.send
        lies = list[int]()

        def equivocate(self: FollowerConnection, frame: wire.Frame) -> None:
            if isinstance(frame, wire.RosterClosed) and not lies_before(self) and int(self.peer[-1], 36) % 2:
                leader = next(peer for peer in sim.peers.values() if peer.id == frame.roster.author)
                honest = wire.unseal(frame.roster, wire.Roster)
                joins = tuple(join for join in honest.joins if join.author in (self.peer, frame.roster.author))
                rest = [join for join in honest.joins if join not in joins][1:]
                lies.append(honest.ballot.attempt)
                frame = wire.RosterClosed(
                    wire.seal(leader.identity, msgspec.structs.replace(honest, joins=(*joins, *rest)))
                )
            tell(self, frame)

        def lies_before(guest: FollowerConnection) -> bool:
            return guest.join.round != 1 or guest.join.ballot.attempt > 1

        monkeypatch.setattr(FollowerConnection, "send", equivocate)
        await started(sim, WIDE_PEERS)
        tap = SecureSumTap(sim)
        sim.network.on_frame = tap.on_frame
        await sim.until_round(2)
        assert lies, "the leader of attempt 1 has lied"
        ended = [event for peer in sim.peers.values() for event in peer.events_of(events.SecureSumEnded)]
        assert ended
        assert not any(event.is_spent for event in ended)
        assert all(len(groups) == 2 for groups in tap.revealed.values()), "one sum a round was opened, and no other"
        sim.check()
        await sim.finish()

    run_virtual(main())


def test_region_with_too_few_members_contributes_nothing_and_the_others_continue() -> None:
    async def main() -> None:
        sim = Simulation(charter(False), seed=7, rounds=2)
        for number in range(PEERS):
            await sim.start(number, jurisdiction="DE" if number < 4 else "JP")
        tap = SecureSumTap(sim)
        sim.network.on_frame = tap.on_frame
        await sim.until_round(2)
        decided = sim.decided(0, 2)
        contributors = {
            decided.roster.peers[participant]
            for participant in decided.roster.contributors(decided.value.contributors[0])
        }
        assert contributors == {sim.peers[number].id for number in range(4)}
        lonely = {sim.peers[4].id, sim.peers[5].id}
        assert not lonely & {source for source, _ in tap.parts}
        assert not lonely & tap.revealed.keys()
        assert {event.code for event in sim.peers[4].events_of(events.UpdateDenied)} == {"not_masked"}
        sim.check()
        await sim.finish()

    run_virtual(main())


@pytest.mark.parametrize("across", [False, True])
def test_a_region_in_which_nobody_can_be_dialled_keeps_its_updates(across: bool) -> None:
    """No peer could sum the region's parts, so the other region continues without them."""

    async def main() -> None:
        sim = Simulation(charter(across), seed=7, rounds=2)
        for number in range(PEERS):
            is_home = number < PEERS // 2
            await sim.start(number, jurisdiction="DE" if is_home else "JP", dialable=is_home)
        await sim.until_round(2)
        decided = sim.decided(0, 2)
        contributors = {
            decided.roster.peers[participant]
            for participant in decided.roster.contributors(decided.value.contributors[0])
        }
        assert contributors == {sim.peers[number].id for number in range(PEERS // 2)}
        assert len(decided.roster.peers) == PEERS
        sim.check()
        await sim.finish()

    run_virtual(main())


def test_clipped_part_of_an_update_is_carried_into_later_rounds() -> None:
    """Ranges far too small at first: they grow with the mean, and nothing is lost on the way (error feedback)."""

    async def main() -> None:
        low = SecureSum(block_elements=64, initial_rms=1e-4, floor_rms=1e-5, kappa=4.0)
        sim = Simulation(make_charter(PEERS, aggregation=low, min_contributors=3, codec="float32"), seed=9, rounds=4)
        await started(sim)
        await sim.until_round(4)
        means = []
        for number in (1, 4):
            decided = sim.decided(0, number)
            results = sim.peers[0].disk.results[decided.digest]
            means.append(np.concatenate([sim.run_info.codec.decode(data, len(data) // 4) for data in results]))
        assert np.abs(means[0]).max() <= 4e-4 * 1.01
        assert np.abs(means[1]).max() > 4e-4 * 10
        sim.check()
        await sim.finish()

    run_virtual(main())
