"""Says how much memory a node may take for its vectors beside a user's own training loop."""

import math

from swarm.errors import UsageError
from swarm.node.lifecycle import cgroup

_SHARE = 0.5
"""Of the free memory. Nothing is known of the loop, which may not have built its model yet."""


def for_vectors(memory_gb: float | None) -> int | None:
    """The bytes for `swarm.join`'s argument; None if nothing limits them. Raises UsageError."""
    if memory_gb is None:
        try:
            return round(_SHARE * cgroup.memory().free_bytes())
        except OSError:
            return None
    if not 0 <= memory_gb < math.inf:
        raise UsageError(f"memory_gb={memory_gb}: give the node's memory in GB, such as 8")
    return round(memory_gb * 1e9)
