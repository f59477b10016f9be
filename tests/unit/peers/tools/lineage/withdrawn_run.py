"""Simulates a run of a tiny model from which a member withdraws data, and writes a peer's state folder at each step."""

import asyncio
import shutil
from dataclasses import dataclass
from pathlib import Path

from benchmarks.memory_network import run_virtual
from swarm.charter import epochs, files
from swarm.charter import restart as restarts
from swarm.charter.cosigning import with_signature
from swarm.charter.revocation import REVOCATION_DOMAIN, Revocation, SignedRevocation, revocation_bytes
from swarm.charter.signing import SignedCharter, sign_charter
from swarm.charter.withdrawal import Withdrawal
from swarm.identity.key import Identity
from tests.simulation import MEMBER_KEYS, Simulation, peer_identity
from tests.unit.peers.tools.build.inputs import SimulationOfRealModel, make_model_charter
from tests.unit.peers.tools.lineage.state_folders import save_first_peers_store

OWNER = "m1"
OWNER_KEY = MEMBER_KEYS[1]
CLEAN_ROUND = 2
FIRST_AFFECTED = CLEAN_ROUND + 1
ROUND_BEFORE_WITHDRAWAL = 4
LAST_ROUND = 6
_PEERS = 3


@dataclass(frozen=True)
class WithdrawnRun:
    """One peer's state folders in the course of a withdrawal. No test may change them."""

    run_id: str
    withdrawal: Withdrawal
    before: Path
    """Nobody has withdrawn anything yet."""
    unrecorded: Path
    """The peer holds the withdrawal, and no record carries it yet."""
    refused: Path
    """A record carries it, and the run has continued without a rollback."""
    retrained: Path
    """The run has gone back to the clean round, and continued from there."""


def sign_withdrawal(run_id: str, withdrawal: Withdrawal, signer: Identity = OWNER_KEY) -> bytes:
    """Return the governance document with which a key withdraws data."""
    revocation = Revocation(run_id=run_id, key=signer.peer_id, reason="its licence has ended", data=withdrawal)
    signatures = with_signature((), signer, REVOCATION_DOMAIN, revocation_bytes(revocation))
    return epochs.encode(SignedRevocation(revocation=revocation, signatures=signatures))


def write_withdrawn_run(parent: Path) -> WithdrawnRun:
    """Simulate the run, and write the state folders into `parent`."""
    charter, initial_weights_N = make_model_charter(parent)

    def save(sim: Simulation, name: str, rounds: int) -> Path:
        state = parent / name
        state.mkdir()
        files.write(state / "charter.toml", sign_charter(SignedCharter(charter=charter), MEMBER_KEYS[0]))
        save_first_peers_store(sim, state, rounds)
        return state

    async def simulate() -> WithdrawnRun:
        sim = SimulationOfRealModel(charter, initial_weights_N)
        run_id = sim.run_info.id
        peers = await asyncio.gather(*(sim.start(number) for number in range(_PEERS)))
        await sim.until_round(ROUND_BEFORE_WITHDRAWAL)
        before = save(sim, "before", ROUND_BEFORE_WITHDRAWAL)

        clean_record = sim.decided(0, CLEAN_ROUND).digest.hex()
        withdrawal = Withdrawal(
            id="ab" * 32, member=OWNER, kind="dataset", first_round=FIRST_AFFECTED, clean_record=clean_record
        )
        document = sign_withdrawal(run_id, withdrawal)
        unrecorded = Path(shutil.copytree(before, parent / "unrecorded"))
        (unrecorded / "governance" / "withdrawal.json").write_bytes(document)
        for peer in peers:
            await peer.store.save_document("withdrawal.json", document)
        await sim.until_round(LAST_ROUND)
        refused = save(sim, "refused", LAST_ROUND)

        voters = tuple(peer_identity(number).peer_id for number in range(_PEERS))
        restart = restarts.Restart(run_id=run_id, term=1, round=CLEAN_ROUND, record=clean_record, peers=voters)
        signed = restarts.sign_restart(restarts.SignedRestart(restart=restart), charter, MEMBER_KEYS[0])
        for peer in peers:
            assert peer.engine is not None
            peer.engine.restart((restarts.encode(signed),))
        await sim.until_round(LAST_ROUND + 2)
        retrained = save(sim, "retrained", LAST_ROUND)
        await sim.finish()
        return WithdrawnRun(run_id, withdrawal, before, unrecorded, refused, retrained)

    return run_virtual(simulate())
