"""Secure aggregation, in which owners add up updates that they cannot read (`aggregation = secure_sum`).

Each contributor rounds its update to small integers and adds two kinds of mask (`swarm.vector.masks`). Pairwise masks
cancel in the sum of a *masking group*. A *self-mask*, known only to its peer, keeps even that sum unreadable until the
peer reveals it. An update stays private because of four invariants:

1. Masks are never reused. Each join has fresh secrets, which serve only one roster (`peer_state.py`) and one update.
2. A sum is opened only if it has the parts of at least three members (`masking_groups.py`, `../grouping.py`).
3. A peer signs one list of who is in the sum, and reveals nothing until everybody on that list has signed the same one.
   It reveals its pairwise masks only with peers that are not on the list (`phases.py`).
4. An update is in at most one readable sum, because the difference between two sums could expose it. A peer therefore
   saves to disk that its update is *spent* before it reveals its self-mask (`driver.py`).

Each group has its own list, which leaves out the peers that have dropped out (`dropouts.py`, `coordination.py`). Older
charters have no `aggregation.group_size`, and `swarm.legacy.ungrouped_sums` implements their sums.

`sums.py` connects all this to the ordinary all-reduce, and `parts.py` encodes and masks this peer's parts, with the
arithmetic of `group_codes.py`. Voters open a sum again with `recomputation.py`.
"""
