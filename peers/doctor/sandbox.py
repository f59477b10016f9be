"""How far a trainer can be sandboxed here. The launcher starts a program that does nothing, and reports its level."""

import sys

from peers.doctor.finding import Finding, good, note, wrong
from peers.machine.sandboxed import run_inside
from swarm.sandbox import landlock, levels

_LIMIT_S = 20.0


def trainer() -> Finding:
    """The isolation level that a trainer reaches here, found by a trial."""
    came = run_inside((sys.executable, "-I", "-S", "-c", "pass"), _LIMIT_S)
    if not came.isolation:
        return wrong("trainer", f"the launcher ended with {came.code} and said nothing", "is Python whole?")
    return of_level(came.isolation, came.detail)


def of_level(level: str, detail: str) -> Finding:
    """The finding for a level of `swarm.sandbox.levels`."""
    if level == levels.CONFINED:
        return good("trainer", f"{level}: {detail}")
    return note("trainer", f'only "{level}"', f"{detail}; policies that demand more refuse to train here")


def node() -> Finding:
    """Whether the node can be kept from the data."""
    version = landlock.abi()
    if version >= landlock.MIN_ABI:
        return good("node", f"it and its daemon can be kept from the data (Landlock {version})")
    remedy = "use Linux 5.19 or later with landlock in the lsm= boot parameter"
    return note("node", "only its program keeps the node from the data: no Landlock here", remedy)
