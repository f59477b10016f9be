"""Sample restart documents, with which the founders give a stalled run new voters, from a round that they name."""

from swarm.charter.restart import Restart, SignedRestart, sign_restart
from swarm.charter.signing import run_id
from tests.unit.charter import samples

CHARTER = samples.charter()
VALID_RESTART = Restart(
    run_id=run_id(CHARTER), term=1, round=7, record="c" * 64, peers=tuple(peer.peer_id for peer in samples.PEERS[:2])
)


def signed_restart(payload: Restart = VALID_RESTART, signers: int = 2) -> SignedRestart:
    """Return a restart with the signatures of this many founders. The sample charter asks for two."""
    signed = SignedRestart(restart=payload)
    for founder in samples.FOUNDERS[:signers]:
        signed = sign_restart(signed, CHARTER, founder)
    return signed
