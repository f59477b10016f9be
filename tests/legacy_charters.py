"""Builds charters with the rules of earlier releases, which `tapestry found` no longer writes but stored runs keep.

Their means are unverified, claims are unbounded, deadlines do not scale, and secure sums have no groups. Simulations
use `charters.py` instead, unless they are about these rules.
"""

import msgspec
import numpy as np

from peers.founding.presets import FROM_SCRATCH_OUTER
from swarm.charter.manifest import (
    CROSSING_MEMBERS,
    Admission,
    Aggregation,
    Charter,
    Deadlines,
    Founders,
    Genesis,
    Mean,
    Member,
    Nesterov,
    Quorum,
    RateDecay,
    Reduce,
    Region,
    RunTable,
    Weights,
)
from swarm.charter.model import Model
from swarm.charter.needs import with_needs
from swarm.identity.peer_id import PeerId
from swarm.vector.digest import state_digest
from swarm.vector.grid import Grid
from tests.simulation import (
    CREATED_S,
    ELEMENTS,
    MEMBER_KEYS,
    REGIONS,
    initial_weights,
    peer_identity,
    with_initial_state_digest,
)

PLAIN_MEAN = Mean()


def legacy_charter(
    genesis: int,
    *,
    members: int = 12,
    witnesses: tuple[PeerId, ...] = (),
    elements: int = ELEMENTS,
    chunk_elements: int = 512,
    codec: str = "int8",
    min_contributors: int = 1,
    ceiling_s: float = 30.0,
    regions: tuple[Region, ...] = REGIONS,
    aggregation: Aggregation = PLAIN_MEAN,
) -> Charter:
    """Return a charter with `genesis` genesis peers, a majority quorum, and rounds that end after a number of steps."""
    grid = Grid(elements, chunk_elements)
    zeros = np.zeros(elements, np.float32)
    digest = state_digest(grid, initial_weights(elements), (zeros,)).hex()
    return Charter(
        run=RunTable(name="simulation", created=CREATED_S, expires=CREATED_S + 10**8),
        model=Model(parameters=elements, schema_digest="a" * 64, state_digest=digest),
        outer=Nesterov(lr=0.7, momentum=0.9),
        reduce=Reduce(
            codec=codec,
            block_elements=64,
            chunk_elements=chunk_elements,
            min_contributors=min_contributors,
            single_update_may_cross=min_contributors < CROSSING_MEMBERS,
        ),
        aggregation=aggregation,
        weights=Weights(policy="uniform", cap_percent=100),
        deadlines=Deadlines(floor_s=1.0, ceiling_s=ceiling_s, mad_factor=6.0),
        regions=regions,
        members=tuple(Member(name=f"m{n}", key=key.peer_id) for n, key in enumerate(MEMBER_KEYS[:members])),
        founders=Founders(keys=(MEMBER_KEYS[0].peer_id,), threshold=1),
        genesis=Genesis(peers=tuple(peer_identity(n).peer_id for n in range(genesis)), witnesses=witnesses),
    )


def charter_of_0_10(members: int, *, elements: int = ELEMENTS, aggregation: Aggregation = PLAIN_MEAN) -> Charter:
    """Return the charter of a consortium that peers of release 0.10 may join. Each member has one genesis peer."""
    charter = legacy_charter(members, members=members, elements=elements, regions=REGIONS[:1], aggregation=aggregation)
    genesis = msgspec.structs.replace(charter.genesis, members=tuple(member.name for member in charter.members))
    return msgspec.structs.replace(charter, needs="0.10", genesis=genesis)


def with_timed_rounds(
    charter: Charter, round_seconds: float = 5.0, *, kind: str = "committee", is_guarded: bool = False
) -> Charter:
    """Return the charter with rounds that are due after `round_seconds`, and with a quorum of the given `kind`.

    Under a "committee", the genesis peers belong to the only member, and all later peers are volunteers.
    """
    replace = msgspec.structs.replace
    training = replace(charter.training, round_seconds=round_seconds, waits=False)
    charter = replace(charter, training=training, weights=Weights(policy="tokens"), quorum=Quorum(kind=kind))
    if isinstance(charter.outer, Nesterov):
        charter = replace(charter, outer=replace(charter.outer, full_lr_peers=4))
    if is_guarded:
        charter = replace(charter, aggregation=Mean(guarded=True))
    if kind == "committee":
        charter = replace(charter, members=charter.members[:1], admission=Admission(kind="mixed"))
    return with_needs(charter)


def with_adaptive_outer_step(charter: Charter, decay: RateDecay | None = None) -> Charter:
    """Return the charter with the outer step that `tapestry found` chooses."""
    charter = msgspec.structs.replace(charter, outer=FROM_SCRATCH_OUTER, lr_decay=decay or charter.lr_decay)
    return with_needs(with_initial_state_digest(charter))
