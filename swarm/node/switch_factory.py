"""Chooses how a peer switches between chains of records."""

from swarm.chain.forks import may_fork_by_design
from swarm.chain.run import Run
from swarm.legacy.heavier_chains import HeavierChainSwitch
from swarm.node.chain_switch import ChainSwitch


def choose_chain_switch(run: Run) -> type[ChainSwitch]:
    """Return the class that suits a run's kind of quorum, which no amendment changes."""
    return HeavierChainSwitch if may_fork_by_design(run) else ChainSwitch
