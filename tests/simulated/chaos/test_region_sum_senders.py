"""Tests that only a chunk's owner in a region can send that region's sum, however early another peer tries."""

from collections.abc import Callable

import msgspec
import pytest

from benchmarks.memory_network import run_virtual
from benchmarks.shared_work import memoised
from swarm import events
from swarm.net import wire
from swarm.reduce.reduction import Reduction
from swarm.sovereignty.permit import Denied
from tests.simulated.chaos.regions import WHERE
from tests.simulation import Simulation, make_charter, peer_identity

ROGUE = 5
ROUNDS = 4
Word = Callable[[Reduction, int, bytes], wire.Sum | wire.GetReduced]


def forged_sum(reduction: Reduction, chunk: int, victims: bytes) -> wire.Sum:
    """A sum with the sender's own numbers and the weight of others in its region."""
    return reduction.inspector.sign(wire.Sum(chunk, victims, memoryview(reduction.delivery.encode_part(chunk))))


def nothing(reduction: Reduction, chunk: int, victims: bytes) -> wire.GetReduced:
    return wire.GetReduced(reduction.roster.round, reduction.roster.ballot, (chunk,))


async def speak_for_all(reduction: Reduction, word: Word) -> None:
    """Send `word`'s frame to the other regions' owners, for each chunk that another peer owns in this region."""
    roster = reduction.roster
    plan = reduction.plan
    attempt = reduction._attempt
    home = plan.neighbours(reduction.index)
    (region,) = (group for group in plan.root.children if group.indices == home)
    victims = roster.bitmap(home - {reduction.index})
    for abroad in plan.root.children:
        lanes: dict[int, list[int]] = {}
        for chunk in range(attempt.run.grid.chunks):
            owner = plan.owner(abroad, chunk, set())
            if abroad is not region and owner is not None and plan.owner(region, chunk, set()) != reduction.index:
                lanes.setdefault(owner, []).append(chunk)
        for owner, chunks in lanes.items():
            peer = roster.peers[owner]
            stream = await reduction._caller.open_bulk(peer, wire.OpenReduce(roster.round, roster.ballot), 5.0)
            permit = attempt.request_permit(roster.members_in(victims), peer)
            assert not isinstance(permit, Denied)
            for chunk in chunks:
                frame = word(reduction, chunk, victims)
                await stream.send(frame, permit if isinstance(frame, wire.Sum) else None)


@pytest.mark.parametrize("word", [forged_sum, nothing])
def test_early_sum_from_a_non_owner_changes_nothing(word: Word, monkeypatch: pytest.MonkeyPatch) -> None:
    honest = Reduction.run
    rogue = peer_identity(ROGUE).peer_id
    rogue_rounds: list[int] = []

    async def run(self: Reduction) -> None:
        if self.roster.peers[self.index] == rogue and len(self.roster.peers) == len(WHERE):
            await speak_for_all(self, word)
            rogue_rounds.append(self.roster.round)
        await honest(self)

    monkeypatch.setattr(Reduction, "run", run)

    async def main() -> None:
        charter = make_charter(len(WHERE), chunk_elements=150)
        reduce = msgspec.structs.replace(charter.reduce, levels=2)
        sim = Simulation(msgspec.structs.replace(charter, reduce=reduce), seed=1, rounds=ROUNDS)
        for number, code in enumerate(WHERE):
            await sim.start(number, jurisdiction=code)
        await sim.until_round(ROUNDS, within_s=120)
        assert len(set(rogue_rounds)) >= ROUNDS - 1
        for number in rogue_rounds:
            decided = sim.decided(0, number)
            everyone = set(range(len(WHERE)))
            counted = [set(decided.roster.contributors(bitmap)) for bitmap in decided.value.contributors]
            assert all(participants == everyone for participants in counted), (number, counted)
        assert not any(peer.events_of(events.PeerLost) for peer in sim.peers.values())
        await sim.finish()
        sim.check()

    with memoised():
        run_virtual(main())
