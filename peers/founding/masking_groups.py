"""Chooses the groups and ranges of secure sums, for `tapestry found`, `tapestry charter new` and `tapestry run set`."""

import math

from msgspec.structs import replace

from swarm.charter.manifest import Charter, SecureSum
from swarm.charter.rules import MAX_GROUP_SIZE, MAX_INNER_STEPS
from swarm.errors import CharterError

_MIN_RANGE_IN_UPDATES = 2
"""The range covers at least this many times the root mean square of one update. A wider one would clip less, but round
more coarsely, and a full group has only seven steps on each side of zero."""
_PEERS_PER_MEMBER = 8
"""Eight peers leave an eighth of the noise in their member's update, so further ones would gain little. Each of them
costs everybody in its group another mask."""


def with_counted_members(charter: Charter) -> Charter:
    """Return the charter with secure sums in which every member counts once, however many peers it runs.

    Raises:
        CharterError: The run has no secure sums.
    """
    secure_sum = charter.aggregation
    if not isinstance(secure_sum, SecureSum):
        raise CharterError("only secure sums count members, and this run has none: it needs no change")
    peers_per_member = secure_sum.peers_per_member or _PEERS_PER_MEMBER
    return replace(charter, aggregation=replace(secure_sum, peers_per_member=peers_per_member))


def with_masking_groups(charter: Charter, peers: int = 0) -> Charter:
    """Return the charter with secure sums in groups, a range that suits its size, and the verification that they need.

    Args:
        peers: The number of peers that are expected to train, if that exceeds the number of members.

    Raises:
        CharterError: The run has no secure sums.
    """
    secure_sum = charter.aggregation
    if not isinstance(secure_sum, SecureSum):
        raise CharterError(
            "masking groups are for a run with secure sums, and no amendment turns those on: `tapestry export` the "
            "model, and continue with `tapestry found --secure --adopt`"
        )

    # The range is kappa times the last mean's root mean square, and the mean of n independent updates is sqrt(n) times
    # shorter than one of them.
    updates = max(peers, len(charter.members))
    kappa = max(secure_sum.kappa, float(math.ceil(_MIN_RANGE_IN_UPDATES * math.sqrt(updates))))
    secure_sum = replace(secure_sum, group_size=MAX_GROUP_SIZE, kappa=kappa)
    return replace(charter, aggregation=secure_sum, reduce=replace(charter.reduce, verified=True))


def with_wide_ranges(charter: Charter, steps: int) -> Charter:
    """Return the charter with ranges that leave room for weights which only one member trains.

    Args:
        steps: The inner steps in one update. AdamW moves a weight by about its rate at most in each of them.

    Raises:
        CharterError: The run has no secure sums.
    """
    secure_sum = charter.aggregation
    if not isinstance(secure_sum, SecureSum):
        raise CharterError("only secure sums clip updates to a range, and this run has none: it needs no change")
    return replace(charter, aggregation=replace(secure_sum, floor_steps=min(steps, MAX_INNER_STEPS)))
