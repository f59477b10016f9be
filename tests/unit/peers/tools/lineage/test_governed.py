"""Tests the lineage of runs whose members amended the rules, restarted from an earlier round, or rejected rounds.

A model's *lineage* is a signed statement of its origin. Verifying it checks every round's record from the charter on,
and replays the rounds' *means* (averaged updates). With *quality votes*, each peer scores a round's model on its own
held-out text, and the round is rejected if most members find it worse.
"""

import asyncio
import json
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from peers.provenance.statement import Measure
from peers.tools.exit.write import Extras, write_bundle
from peers.tools.lineage.measures import ACCEPTING, CHANGE, REJECTING
from swarm.chain.position import last_position
from swarm.chain.restarts import ballot_term
from swarm.charter import restart as restarts
from swarm.charter.manifest import Charter, QualityVotes
from swarm.charter.restart import Restart, SignedRestart
from swarm.charter.signing import run_id
from tests.charters import consortium_charter, open_charter
from tests.command_line import tapestry
from tests.governing import make_amendment
from tests.simulation import MEMBER_KEYS, Simulation, peer_identity
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY, Scenario, write_state_folder
from tests.unit.peers.tools.lineage.statements import read_lineage, resign_statement, sign_lineage

MODEL_WEIGHTS = 600
OWN_PEER = 0
"""The number of the simulated peer whose state folder is written."""


async def amend_the_rules(sim: Simulation) -> None:
    """Nine of the twelve members shorten the deadlines from round 3 on, which begins a new epoch of the rules."""
    amendment = make_amendment(sim.run_info.rules, MEMBER_KEYS[:9], from_round=3, deadlines={"ceiling_s": 20.0})
    await sim.peers[1].store.save_document("dropped.json", amendment)
    await sim.until_round(5, OWN_PEER)

    assert sim.decided(OWN_PEER, round_number=1).value.epoch == 0
    assert sim.decided(OWN_PEER, round_number=5).value.epoch == 1


async def restart_with_one_peer(sim: Simulation) -> None:
    """Two of three peers fail for good, and the founder restarts the run with the third, one round back."""
    await sim.until_round(3, OWN_PEER)
    sim.kill(1)
    sim.kill(2)
    await asyncio.sleep(30)
    stalled_round = sim.committed(OWN_PEER)

    restart = Restart(
        run_id=run_id(sim.charter),
        term=1,
        round=stalled_round - 1,
        record=sim.decided(OWN_PEER, stalled_round - 1).digest.hex(),
        peers=(peer_identity(OWN_PEER).peer_id,),
        members=(sim.charter.members[0].name,),
    )
    signed = restarts.sign_restart(SignedRestart(restart=restart), sim.charter, MEMBER_KEYS[0])
    peer = sim.peers[OWN_PEER]
    assert peer.engine is not None
    peer.engine.restart((restarts.encode(signed),))
    await sim.until_round(stalled_round + 2, OWN_PEER)

    assert last_position(sim.run_info, peer.store.load_record).voter_set.term == ballot_term(sim.run_info, restart)


@pytest.mark.parametrize(
    ("scenario", "rules"),
    [
        pytest.param(amend_the_rules, consortium_charter(3, elements=MODEL_WEIGHTS), id="amendment"),
        pytest.param(restart_with_one_peer, open_charter(3, elements=MODEL_WEIGHTS), id="restart"),
    ],
)
def test_the_chain_is_followed_through_changes_of_its_rules(
    scenario: Scenario, rules: Charter, tmp_path: Path, key: Path
) -> None:
    state = tmp_path / "state"
    charter = write_state_folder(state, charter=rules, scenario=scenario)
    sign_lineage(state, key)

    coverage = json.loads(tapestry("lineage", "verify", state, "--state", state, "--json"))["coverage"]

    assert coverage["rounds"] >= 5
    assert coverage["records"] == coverage["means"] == coverage["rounds"]
    assert coverage["weights"]

    # The archive that a leaving member takes home is verified just as far.
    bundle_report = write_bundle(state, tmp_path / "bundle.tar", OWN_IDENTITY, Extras(), at=0.0)
    assert bundle_report.records == bundle_report.means == coverage["rounds"]
    assert bundle_report.run_id == run_id(charter)


def falling_loss(weights_N: np.ndarray) -> float:
    """Return a loss that the simulation's made-up updates lower, so that its peer accepts every round."""
    return float(np.dot(weights_N, weights_N))


def rising_loss(weights_N: np.ndarray) -> float:
    return 1e6 / falling_loss(weights_N)


def make_charter_with_quality_votes() -> Charter:
    return replace(consortium_charter(3, elements=MODEL_WEIGHTS), quality=QualityVotes())


def test_statement_has_exactly_the_members_quality_votes(tmp_path: Path, key: Path) -> None:
    state = tmp_path / "state"
    loss_by_peer = {0: falling_loss, 1: falling_loss, 2: rising_loss}
    write_state_folder(state, charter=make_charter_with_quality_votes(), rounds=3, scores=loss_by_peer)
    verify = ("lineage", "verify", state, "--state", state)

    statement_file = sign_lineage(state, key)

    lineage = read_lineage(statement_file)
    measures = {measure.name: measure.value for measure in lineage.evaluation}
    assert measures[ACCEPTING] == 2
    assert measures[REJECTING] == 1
    assert measures[CHANGE] < 0
    assert ACCEPTING in tapestry("lineage", "show", state)
    tapestry(*verify)

    # The signer may add scores of its own.
    own_score = Measure(name="bits per byte", value=2.5)
    resign_statement(statement_file, replace(lineage, evaluation=(*lineage.evaluation, own_score)))
    tapestry(*verify)

    # It may not change the votes, or leave out all or one of their figures.
    changed_votes = tuple(replace(measure, value=3.0) for measure in lineage.evaluation)
    for false_evaluation in (changed_votes, (), lineage.evaluation[1:]):
        resign_statement(statement_file, replace(lineage, evaluation=false_evaluation))
        assert "votes on the base" in tapestry(*verify, code=1)


def test_rounds_that_members_rejected_are_verified_and_earn_no_credit(tmp_path: Path, key: Path) -> None:
    state = tmp_path / "state"
    loss_by_peer = {0: rising_loss, 1: rising_loss, 2: falling_loss}
    write_state_folder(state, charter=make_charter_with_quality_votes(), rounds=2, scores=loss_by_peer)

    lineage = read_lineage(sign_lineage(state, key))

    (both_rounds,) = lineage.rounds
    assert both_rounds.rejected == 2
    assert {participant.tokens for participant in both_rounds.roster} == {0}
    assert not lineage.evaluation
    coverage = json.loads(tapestry("lineage", "verify", state, "--state", state, "--json"))["coverage"]
    assert coverage["means"] == 2
    assert coverage["weights"]
