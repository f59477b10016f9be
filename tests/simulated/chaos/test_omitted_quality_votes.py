"""Tests that a leader cannot override the members' quality votes by omitting some of them.

One peer accepts every candidate and the others find each one worse, so no candidate may ever become the base. The
rogue peer tries to change that whenever it leads, and rounds must continue.
"""

import asyncio
from collections.abc import Callable, Sequence

import msgspec
import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.charter.manifest import Charter, QualityVotes
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.round import joining
from swarm.round.followers import FollowerConnection
from swarm.round.outcome import ComputedState
from swarm.round.quality import QualityFloor, QualityOutcome
from swarm.round.replica import Replica
from swarm.round.scorer import Scorer
from swarm.sovereignty.gate import ActivePolicy
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import Restrictions
from tests.simulated.chaos.quality_votes import falling_loss, quality_charter, rising_loss
from tests.simulated.chaos.rogue import ctx_of, three_peers
from tests.simulation import Simulation, peer_identity

ROUNDS = 5
OTHER_ONE = "a proposal whose outcome would be the other one"
NOT_PUT = "a proposal of a base that its leader has not put to the members"


class Rogue:
    """The peer that leads round 1 first. As leader it keeps its own vote and no other."""

    def __init__(
        self, made: Charter, monkeypatch: pytest.MonkeyPatch, *, asks: bool = True, waits: bool = True
    ) -> None:
        run = Run(made)
        self.me = VoterSet.genesis(run).ballot(run.id, 1, 1).leader
        self.number = made.genesis.peers.index(self.me)
        self.led = 0
        self._honest = QualityFloor.hold_quality_vote
        self._asks = asks
        self._waits = waits
        self._replica: Replica | None = None
        monkeypatch.setattr(QualityFloor, "hold_quality_vote", lambda *given: self._put(*given))
        is_void = joining._is_void
        monkeypatch.setattr(joining, "_is_void", lambda own, *rest: own is not self._replica and is_void(own, *rest))

    async def _put(
        self,
        floor: QualityFloor,
        roster: Roster,
        guests: Sequence[FollowerConnection],
        held: ComputedState,
        scorer: Scorer | None,
    ) -> QualityOutcome:
        if floor._peer.me != self.me:
            return await self._honest(floor, roster, guests, held, scorer)
        self.led = self.led + 1
        self._replica = floor._replica
        candidate = held.successor.state_digest
        if self._waits:
            await self._honest(floor, roster, guests, held, scorer)
        elif self._asks:
            for follower in guests:
                follower.send(wire.AskQuality(held.chunk_digests, candidate))
        answer = await floor.own_answer(held, candidate, scorer)
        assert isinstance(answer.frame, wire.CastQuality)
        return QualityOutcome(candidate, (answer.frame.vote,), False, held.successor)


def hurried(made: Charter) -> Charter:
    """Short deadlines: the rogue gives up its attempt in time, so that others find its vote in the next one."""
    deadlines = msgspec.structs.replace(made.deadlines, floor_s=0.5, ceiling_s=1.5)
    return msgspec.structs.replace(made, deadlines=deadlines)


def refusals(sim: Simulation, *numbers: int) -> set[str]:
    return {event.reason for number in numbers for event in sim.peers[number].events_of(events.FrameRefused)}


WAYS: dict[str, tuple[dict[str, bool], str]] = {
    "drops what it was told": ({}, OTHER_ONE),
    "closes before they have scored": ({"waits": False}, OTHER_ONE),
    "asks nobody": ({"waits": False, "asks": False}, NOT_PUT),
}


@pytest.mark.parametrize("way", WAYS)
def test_candidate_is_rejected_even_if_the_leader_omits_the_rejections(
    way: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    made, (options, reason) = hurried(quality_charter(3)), WAYS[way]
    rogue = Rogue(made, monkeypatch, **options)
    others = [number for number in range(3) if number != rogue.number]

    async def main() -> None:
        sim = Simulation(made, seed=3)
        sim.scores.update({rogue.number: falling_loss} | dict.fromkeys(others, rising_loss))
        sim.scoring_s = lambda: 0.2  # twice, for the base and the candidate: less than the least deadline
        for number in range(3):
            await sim.start(number)
        await sim.until_round(ROUNDS)
        await sim.finish()
        sim.check()
        assert all(sim.decided(others[0], number).value.is_rejected for number in range(1, ROUNDS + 1))
        assert rogue.led
        assert any(found.startswith(reason) for found in refusals(sim, *others))

    run_virtual(main())


def test_non_scoring_peers_of_a_member_respect_its_rejection(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two of three members reject, each through one of its two peers. Those two peers alone could not block it."""
    made = hurried(quality_charter(6, members=3))  # peers n and n + 3 are of one member
    rogue = Rogue(made, monkeypatch)
    others = [number for number in range(6) if number % 3 != rogue.number % 3]

    async def main() -> None:
        sim = Simulation(made, seed=4)
        sim.scores.update({rogue.number: falling_loss} | dict.fromkeys(others[:2], rising_loss))
        assert {number % 3 for number in others[:2]} == {number % 3 for number in others}
        for number in range(6):
            await sim.start(number)
        await sim.until_round(ROUNDS)
        await sim.finish()
        sim.check()
        assert all(sim.decided(others[0], number).value.is_rejected for number in range(1, ROUNDS + 1))
        assert rogue.led
        assert any(found.startswith(OTHER_ONE) for found in refusals(sim, *others[2:]))

    run_virtual(main())


def test_witnesses_make_no_quorum_for_a_value_without_the_rejections(monkeypatch: pytest.MonkeyPatch) -> None:
    """With two witnesses, the rogue would have three of five votes if they trusted it when it leads again."""
    watching = (peer_identity(8).peer_id, peer_identity(9).peer_id)
    made = hurried(quality_charter(3, witnesses=watching))
    rogue = Rogue(made, monkeypatch)
    others = [number for number in range(3) if number != rogue.number]

    async def main() -> None:
        sim = Simulation(made, seed=3)
        sim.scores.update({rogue.number: falling_loss} | dict.fromkeys(others, rising_loss))
        sim.training_s = lambda: 1.0  # without a late member, since one rejection of two is no majority
        for number in (8, 9):
            await sim.start_witness(number)
        for number in range(3):
            await sim.start(number)
        await sim.until_round(ROUNDS)
        await sim.finish()
        sim.check()
        assert all(sim.decided(others[0], number).value.is_rejected for number in range(1, ROUNDS + 1))
        assert rogue.led

    run_virtual(main())


def test_dead_member_costs_the_leader_only_the_minimum_deadline() -> None:
    """The member dies while it scores. The others wait for its vote as long as every leader waits for it."""

    async def main() -> None:
        sim = Simulation(quality_charter(4), seed=3)
        sim.scores.update(dict.fromkeys(range(4), falling_loss))
        for number in range(4):
            await sim.start(number)
        await sim.until_round(2)

        def dies(number: int) -> Callable[[], float]:
            def scoring() -> float:
                asyncio.get_running_loop().call_later(0.05, sim.kill, number)
                return 5.0

            return scoring

        assert sim.trainers[3].scores is not None
        sim.trainers[3].scoring_s = dies(3)
        at = sim.committed(0)
        await sim.until_round(at + 2, 0, 1, 2)
        assert not sim.is_alive(3)
        assert not any(sim.peers[number].events_of(events.FrameRefused) for number in range(3))
        await sim.finish()
        sim.check()

    run_virtual(main())


@pytest.mark.parametrize("bad", ["another's", "another run", "impossible"])
def test_invalid_quality_vote_is_refused(bad: str) -> None:
    async def main() -> None:
        sim = await three_peers()
        ctx = ctx_of(sim, 0)
        author = peer_identity(1)
        vote = wire.QualityVote(sim.run_info.id, ctx.round, ctx.head.state_digest, bytes(32), False, None)
        if bad == "another run":
            vote = wire.QualityVote("", ctx.round, ctx.head.state_digest, bytes(32), False, None)
        if bad == "impossible":
            vote = wire.QualityVote(sim.run_info.id, ctx.round, ctx.head.state_digest, bytes(32), False, 101)
        sealed = wire.seal(peer_identity(2) if bad == "another's" else author, vote)
        with pytest.raises(ProtocolError, match="quality vote"):
            ctx.quality.receive_vote(author.peer_id, wire.CastQuality(sealed))
        await sim.finish()

    run_virtual(main())


@pytest.mark.parametrize(
    ("label", "votes"), [(Label.OPEN, True), (Label.PRIVATE, True), (Label.PRIVATE, False)], ids=str
)
def test_private_member_votes_only_if_its_policy_allows_and_reveals_no_figure(label: Label, votes: bool) -> None:
    """The member's training and held-out text are private. It gives no update, and no figure with its verdict."""

    async def main() -> None:
        sim = Simulation(quality_charter(3, QualityVotes(tolerance_percent=1.0)), seed=3)
        sim.scores.update({0: falling_loss, 1: falling_loss, 2: rising_loss})
        for number in range(3):
            peer = await sim.start(number)
            if number == 2 and peer.engine is not None:
                gate = peer.engine._gate
                gate._label, gate._policy = label, ActivePolicy("", Restrictions(label=label, votes=votes))
        await sim.until_round(2)
        await sim.finish()
        sim.check()
        cast_votes = {each.author: wire.unseal(each, wire.QualityVote) for each in sim.decided(0, 2).value.quality}
        if votes:
            vote = cast_votes[sim.peers[2].id]
            assert len(cast_votes) == 3
            assert not vote.accepts
            assert (vote.change_percent is None) == (label is Label.PRIVATE)
        else:
            assert set(cast_votes) == {sim.peers[0].id, sim.peers[1].id}
            assert any("private_data" in event.text for event in sim.peers[2].events_of(events.Note))

    run_virtual(main())
