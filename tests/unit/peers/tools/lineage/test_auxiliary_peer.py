"""Tests the lineage of a run with an *auxiliary peer*, which helps to average but does not train, and an empty round.

A model's *lineage* is a signed statement of its origin, which credits the peers that trained it. An *exit bundle* is
the archive that a leaving member takes home. Both must verify although one round's record has no updates.
"""

import asyncio
from pathlib import Path

from peers.tools.exit.write import Extras, write_bundle
from peers.tools.lineage.base import verify_base
from peers.tools.lineage.history import spans_of
from swarm.sync.folder import verify_folder
from tests.charters import open_charter
from tests.command_line import tapestry
from tests.simulated.swarm_helpers import counted_peers, run_more_rounds, voting_peers
from tests.simulation import Simulation, peer_identity
from tests.unit.peers.tools.exit.bundles import BUNDLE_TIME_S, check_bundle_bytes
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY, write_state_folder
from tests.unit.peers.tools.lineage.statements import sign_lineage

TRAINING_PEERS = (0, 1, 2)
AUXILIARY_PEER = 3
ROUND_S = 20.0


async def add_auxiliary_peer_and_let_a_voter_leave(sim: Simulation) -> None:
    await sim.start(AUXILIARY_PEER, trains=False)
    await sim.until_round(3)

    # A voter hands over its vote early in a round, which makes a record without updates.
    await asyncio.sleep(1.0)
    leaver = max(voting_peers(sim, 0) - {AUXILIARY_PEER})
    engine = sim.peers[leaver].engine
    assert engine is not None
    await engine.hand_over()
    sim.kill(leaver)

    await run_more_rounds(sim, 1)
    assert counted_peers(sim, 0), "the last round has updates again"


def test_only_trainers_are_credited_and_everything_verifies(key: Path, tmp_path: Path) -> None:
    state = tmp_path / "state"
    charter = open_charter(round_s=ROUND_S, elements=600)
    write_state_folder(state, charter=charter, scenario=add_auxiliary_peer_and_let_a_voter_leave)
    base = verify_base(state, round_number=None)
    rounds = list(verify_folder(base.run, state, base.position.round))
    records = [verified.decided for verified in rounds]
    assert any(record.value.is_empty for record in records)
    assert any(participant.is_auxiliary for participant in records[-1].roster.participants)

    # A span sums up consecutive rounds, and credits each peer with the rounds that counted its update.
    (span,) = spans_of(base.run, rounds)

    assert {entry.peer for entry in span.roster} == {peer_identity(number).peer_id for number in TRAINING_PEERS}
    counted_updates = sum(len(record.counted) for record in records)
    assert sum(entry.rounds for entry in span.roster) == counted_updates

    # Each of these raises if anything does not verify.
    sign_lineage(state, key)
    tapestry("lineage", "verify", state / "shared-base", "--state", state, "--run-id", base.run.id)
    write_bundle(state, tmp_path / "bundle.tar", OWN_IDENTITY, Extras(), at=BUNDLE_TIME_S)
    check_bundle_bytes((tmp_path / "bundle.tar").read_bytes(), base.run.id)
