"""Sets up swarms with quality votes: each member scores a round's new base on its held-out data, and votes on it."""

from collections.abc import Callable

import msgspec
import numpy as np

from swarm.charter.manifest import Charter, QualityVotes
from swarm.identity.peer_id import PeerId
from tests.charters import consortium_charter
from tests.simulated.swarm_helpers import start_peers
from tests.simulation import Simulation

ONE_PERCENT_TOLERANCE = QualityVotes(tolerance_percent=1.0)


def quality_charter(
    peers: int, rule: QualityVotes = ONE_PERCENT_TOLERANCE, *, members: int = 12, witnesses: tuple[PeerId, ...] = ()
) -> Charter:
    return msgspec.structs.replace(consortium_charter(peers, members=members, witnesses=witnesses), quality=rule)


def falling_loss(base_N: np.ndarray) -> float:
    """Return a loss that falls in every round, as the fake updates shrink the base. Its peer always accepts."""
    return float(np.dot(base_N, base_N))


def rising_loss(base_N: np.ndarray) -> float:
    """Return a loss that rises in every round. Its peer always rejects."""
    return 1e6 / falling_loss(base_N)


async def start_scoring_swarm(
    losses: dict[int, Callable[[np.ndarray], float | None]], charter: Charter, *, seed: int = 3
) -> Simulation:
    """Start the genesis peers with these loss functions, by peer number. Peers without one cast no quality vote."""
    sim = Simulation(charter, seed=seed)
    sim.scores.update(losses)
    await start_peers(sim, range(len(charter.genesis.peers)))
    return sim
