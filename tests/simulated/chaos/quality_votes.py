"""A swarm whose members vote on the held-out loss of each candidate base."""

from collections.abc import Callable

import msgspec
import numpy as np

from swarm.charter.manifest import Charter, QualityVotes
from swarm.identity.peer_id import PeerId
from tests.simulation import Simulation, make_charter

RULE = QualityVotes(tolerance_percent=1.0)


def quality_charter(
    peers: int, rule: QualityVotes = RULE, *, members: int = 12, witnesses: tuple[PeerId, ...] = ()
) -> Charter:
    return msgspec.structs.replace(make_charter(peers, members=members, witnesses=witnesses), quality=rule)


def falling_loss(base_N: np.ndarray) -> float:
    """A loss that the made-up updates lower: they shrink the base."""
    return float(np.dot(base_N, base_N))


def rising_loss(base_N: np.ndarray) -> float:
    return 1e6 / falling_loss(base_N)


async def start_scoring_swarm(
    scores: dict[int, Callable[[np.ndarray], float | None]], made: Charter, *, seed: int = 3
) -> Simulation:
    sim = Simulation(made, seed=seed)
    sim.scores.update(scores)
    for number in range(len(made.genesis.peers)):
        await sim.start(number)
    return sim
