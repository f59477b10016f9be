"""Tests that a leader cannot override the members' quality votes by omitting some of them.

Under a charter with quality votes, each member scores the round's new base, the *candidate*, on its held-out data. The
leader collects these votes and puts them into its proposal. If most members reject, the old base stays.

Here one rogue peer accepts every candidate, and the others find each one worse, so no candidate may ever become the
base. Whenever the rogue leads, it proposes its candidate with its own vote alone.
"""

from collections.abc import Sequence
from typing import Any, Literal

import pytest

from swarm.chain.roster import Roster
from swarm.chain.voter_set import VoterSet
from swarm.charter.manifest import Charter
from swarm.net import wire
from swarm.round.attempts import joining
from swarm.round.attempts.followers import FollowerConnection
from swarm.round.outcome import ComputedState
from swarm.round.replica import Replica
from swarm.round.votes.quality import QualityFloor, QualityOutcome
from swarm.round.votes.scorer import Scorer
from tests.governing import change_charter
from tests.simulated.chaos.quality_votes import falling_loss, quality_charter, rising_loss
from tests.simulated.swarm_helpers import finish_and_check, id_of, in_virtual_time, refusal_reasons, start_peers
from tests.simulation import Simulation

ROUNDS = 3
# The reasons for which followers refuse the rogue's proposals.
OMITS_DECISIVE_VOTES = "a proposal whose outcome would be the other one"
ASKED_FOR_NO_VOTES = "a proposal of a base that its leader has not put to the members"

Trick = Literal["drops the votes", "does not wait for the votes", "asks nobody"]


class RogueLeader:
    """Turns the first leader of round 1 into the rogue, which plays a `trick` whenever it leads."""

    def __init__(self, sim: Simulation, trick: Trick, monkeypatch: pytest.MonkeyPatch) -> None:
        rogue_id = VoterSet.genesis(sim.run_info).ballot(sim.run_info.id, 1, 1).leader
        self.number = sim.charter.genesis.peers.index(rogue_id)
        self.attempts_led = 0
        self._replica: Replica | None = None
        sim.scores[self.number] = falling_loss
        real_hold_quality_vote = QualityFloor.hold_quality_vote
        real_is_unwanted = joining._is_unwanted

        async def hold_quality_vote(
            floor: QualityFloor,
            roster: Roster,
            followers: Sequence[FollowerConnection],
            computed: ComputedState,
            scorer: Scorer | None,
        ) -> QualityOutcome:
            if floor._peer.me != rogue_id:
                return await real_hold_quality_vote(floor, roster, followers, computed, scorer)
            self.attempts_led += 1
            self._replica = floor._replica

            candidate = computed.successor.state_digest
            if trick == "drops the votes":
                await real_hold_quality_vote(floor, roster, followers, computed, scorer)
            elif trick == "does not wait for the votes":
                for follower in followers:
                    follower.send(wire.AskQuality(computed.chunk_digests, candidate))

            own_answer = await floor.own_answer(computed, candidate, scorer)
            assert isinstance(own_answer.frame, wire.CastQuality)
            return QualityOutcome(candidate, (own_answer.frame.vote,), is_rejected=False, successor=computed.successor)

        def is_unwanted(replica: Replica, *arguments: Any) -> bool:
            """An honest leader abandons a refused proposal of an earlier attempt, but the rogue proposes it again."""
            return replica is not self._replica and real_is_unwanted(replica, *arguments)

        monkeypatch.setattr(QualityFloor, "hold_quality_vote", hold_quality_vote)
        monkeypatch.setattr(joining, "_is_unwanted", is_unwanted)


def with_short_deadlines(charter: Charter) -> Charter:
    """Make the rogue's failed attempt end soon, so that it joins the next leader and reports its own proposal there."""
    return change_charter(charter, deadlines={"floor_s": 0.5, "ceiling_s": 1.5})


async def run_all_rounds(sim: Simulation) -> None:
    await start_peers(sim, range(len(sim.charter.genesis.peers)))
    await sim.until_round(ROUNDS)
    await finish_and_check(sim)


def rejected_rounds(sim: Simulation, *, on_peer: int) -> int:
    return sum(sim.decided(on_peer, round_number).value.is_rejected for round_number in range(1, ROUNDS + 1))


@pytest.mark.parametrize(
    ("trick", "refusal"),
    [
        ("drops the votes", OMITS_DECISIVE_VOTES),
        ("does not wait for the votes", OMITS_DECISIVE_VOTES),
        ("asks nobody", ASKED_FOR_NO_VOTES),
    ],
)
@in_virtual_time
async def test_candidate_is_rejected_even_if_the_leader_omits_the_rejections(
    trick: Trick, refusal: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    sim = Simulation(with_short_deadlines(quality_charter(3)), seed=3)
    rogue = RogueLeader(sim, trick, monkeypatch)
    honest = [number for number in range(3) if number != rogue.number]
    sim.scores.update(dict.fromkeys(honest, rising_loss))
    # A peer scores both the base and the candidate, and can just do so within the shortest deadline.
    sim.scoring_s = lambda: 0.2
    sim.training_s = lambda: 1.0  # so that no voter is late for that deadline

    await run_all_rounds(sim)

    assert rogue.attempts_led > 0
    assert rejected_rounds(sim, on_peer=honest[0]) == ROUNDS
    assert any(reason.startswith(refusal) for reason in refusal_reasons(sim, honest))


@in_virtual_time
async def test_non_scoring_peers_of_a_member_respect_its_rejection(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each of three members has two peers, of which only one scores. The two rejecting peers alone block nothing."""
    sim = Simulation(with_short_deadlines(quality_charter(6, members=3)), seed=4)
    rogue = RogueLeader(sim, "drops the votes", monkeypatch)
    # Member m has the peers m and m + 3.
    honest_members = [member for member in range(3) if member != rogue.number % 3]
    scoring_peers = honest_members
    non_scoring_peers = [member + 3 for member in honest_members]
    sim.scores.update(dict.fromkeys(scoring_peers, rising_loss))

    await run_all_rounds(sim)

    assert rogue.attempts_led > 0
    assert rejected_rounds(sim, on_peer=scoring_peers[0]) == ROUNDS
    assert any(reason.startswith(OMITS_DECISIVE_VOTES) for reason in refusal_reasons(sim, non_scoring_peers))


@in_virtual_time
async def test_witnesses_make_no_quorum_for_a_value_without_the_rejections(monkeypatch: pytest.MonkeyPatch) -> None:
    """Witnesses are voters without a model. If both trusted the rogue, it would have three of five votes."""
    witnesses = (8, 9)
    charter = quality_charter(3, witnesses=tuple(id_of(number) for number in witnesses))
    sim = Simulation(with_short_deadlines(charter), seed=3)
    rogue = RogueLeader(sim, "drops the votes", monkeypatch)
    honest = [number for number in range(3) if number != rogue.number]
    sim.scores.update(dict.fromkeys(honest, rising_loss))
    # No member may be late for a round, since one rejection against one acceptance would pass the candidate.
    sim.training_s = lambda: 1.0
    for number in witnesses:
        await sim.start_witness(number)

    await run_all_rounds(sim)

    assert rogue.attempts_led > 0
    assert rejected_rounds(sim, on_peer=honest[0]) == ROUNDS
