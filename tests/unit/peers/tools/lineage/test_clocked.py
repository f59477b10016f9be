"""Statements and bundles of a run with an auxiliary peer and a record without updates."""

import asyncio
from pathlib import Path

from peers.tools.exit.write import Extras, write_bundle
from peers.tools.lineage.base import verify_base
from peers.tools.lineage.history import spans_of
from swarm.sync.folder import verify_folder
from tests.command_line import tapestry
from tests.simulated.swarm_helpers import counted_peers, run_more_rounds, voting_peers
from tests.simulation import Simulation, make_charter, peer_identity, with_timed_rounds
from tests.unit.peers.tools.exit.bundles import MADE_AT, check_bundle_bytes
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY, write_state_folder


async def play(sim: Simulation) -> None:
    await sim.start(3, trains=False)
    await sim.until_round(3)
    await asyncio.sleep(1.0)
    leaver = max(voting_peers(sim, 0) - {3})
    engine = sim.peers[leaver].engine
    assert engine is not None
    await engine.hand_over()
    sim.kill(leaver)
    await run_more_rounds(sim, 1)
    assert counted_peers(sim, 0)


def test_only_trainers_are_credited_and_everything_verifies(tmp_path: Path) -> None:
    state = tmp_path / "state"
    write_state_folder(state, charter=with_timed_rounds(make_charter(1, elements=600), 20.0), play=play)
    base = verify_base(state, None)  # where a build begins
    steps = list(verify_folder(base.run, state, base.position.round))
    assert any(step.decided.value.is_empty for step in steps)
    assert any(participant.is_auxiliary for participant in steps[-1].decided.roster.participants)
    (span,) = spans_of(base.run, steps)
    assert {participant.peer for participant in span.roster} == {peer_identity(number).peer_id for number in range(3)}
    assert sum(participant.rounds for participant in span.roster) == sum(len(step.decided.counted) for step in steps)
    OWN_IDENTITY.save(tmp_path / "me.key")
    tapestry("lineage", "sign", "--state", state, "--identity", tmp_path / "me.key")
    tapestry("lineage", "verify", state / "shared-base", "--state", state, "--run-id", base.run.id)
    write_bundle(state, tmp_path / "bundle.tar", OWN_IDENTITY, Extras(), at=MADE_AT)
    check_bundle_bytes((tmp_path / "bundle.tar").read_bytes(), base.run.id)
