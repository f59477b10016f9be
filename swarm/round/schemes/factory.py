"""Chooses the summing scheme of a run. No other module knows the schemes of older charters."""

from functools import lru_cache

from swarm.chain.run import Run
from swarm.charter.manifest import SecureSum
from swarm.legacy.checked_means import CheckedMeans
from swarm.legacy.ungrouped_sums.scheme import SecureSumsWithoutGroups
from swarm.legacy.unverified_means import UnverifiedMeans, UnverifiedSecureSums
from swarm.round.schemes.plain import PlainMeans
from swarm.round.schemes.scheme import SummingScheme
from swarm.round.schemes.secure import SecureSumsInGroups

_CACHED_RUNS = 16


@lru_cache(_CACHED_RUNS)
def summing_scheme(run: Run) -> SummingScheme:
    """Return the scheme of the rules in force. An amendment leads to another `Run`, and so to a new choice."""
    if run.masks_in_groups:
        return SecureSumsInGroups(run)
    aggregation = run.charter.aggregation
    if isinstance(aggregation, SecureSum):
        return SecureSumsWithoutGroups(run) if run.verifies_means else UnverifiedSecureSums(run)
    if aggregation.checked:
        return CheckedMeans(run)
    return PlainMeans(run) if run.verifies_means else UnverifiedMeans(run)
