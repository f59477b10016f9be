"""Names the classes that together carry out a secure sum, so that those of different protocols are never mixed."""

from collections.abc import Callable
from dataclasses import dataclass

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.reduce.plan import ReducePlan
from swarm.reduce.secure.driver import SecureSumDriver
from swarm.reduce.secure.masking_groups import MaskingGroups, form_masking_groups
from swarm.reduce.secure.recomputation import MaskedRecomputation
from swarm.reduce.secure.sums import MaskedSums
from swarm.vector.grid import Vector


@dataclass(frozen=True)
class MaskingProtocol:
    """How the peers of a roster form masking groups, agree to open their sums, add them up, and check them."""

    form_groups: Callable[[Run, Roster, ReducePlan, Vector], MaskingGroups]
    driver: type[SecureSumDriver]
    sums: type[MaskedSums]
    recomputation: type[MaskedRecomputation]


IN_GROUPS = MaskingProtocol(form_masking_groups, SecureSumDriver, MaskedSums, MaskedRecomputation)
