"""Applies `--faults` to a charter, for `tapestry found`, `tapestry charter new` and `tapestry run set`."""

from msgspec.structs import replace

from swarm.charter.faults import fault_tolerance, max_faults
from swarm.charter.manifest import Charter, Mean
from swarm.charter.revocation import NO_RETRACTIONS, Retractions
from swarm.errors import CharterError

USUAL_FAULTS = 1
"""`found` tolerates no more by itself, because each further fault raises the quorum, and so allows fewer outages."""


def with_faults(charter: Charter, faults: int, revoked: Retractions = NO_RETRACTIONS) -> Charter:
    """Return the charter with a quorum that tolerates this many dishonest members, verified means and bounded claims.

    Raises:
        CharterError: The run has too few votes for that, or does not count them by member.
    """
    if faults and charter.quorum.kind != "majority":
        raise CharterError(
            f'--faults {faults} needs the quorum "majority" of `found --member`, and this run has '
            f'"{charter.quorum.kind}": give --faults 0, which still verifies the means'
        )
    votes = fault_tolerance(charter, revoked).votes
    if faults > max_faults(votes):
        raise CharterError(
            f"--faults {faults} needs {3 * faults + 1} votes, and this run has {votes}: add members, or give "
            f"--faults {max_faults(votes)}"
        )

    aggregation = charter.aggregation
    if isinstance(aggregation, Mean):
        aggregation = replace(aggregation, checked=False)  # Verification replaces the check by inner products.
    return replace(
        charter,
        quorum=replace(charter.quorum, faults=faults),
        reduce=replace(charter.reduce, verified=True),
        aggregation=aggregation,
        weights=replace(charter.weights, bounded_claims=True),
    )
