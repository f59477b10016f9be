"""Secure aggregation, in which owners add up updates that they cannot read (`aggregation = secure_sum`).

Each contributor rounds its update to small integers and adds two kinds of mask (`swarm.vector.masks`). Pairwise masks
cancel in the sum of a *masking group*. A *self-mask*, known only to its peer, keeps even that sum unreadable until the
peer reveals it. An update stays private because of four invariants:

1. Masks are never reused. Every attempt has fresh secrets, which serve only one roster (`peer_state.py`).
2. A masking group has at least three members, and a sum is unmasked only if it includes all of the group's parts
   (`masking_groups.py`, `masked_open_sums.py`).
3. No self-mask is revealed until every contributor has confirmed that the owners have all its parts (`phases.py`).
4. An update is in at most one readable sum, because the difference between two sums could expose it. A peer therefore
   saves to disk that its update is *spent* before it reveals its self-mask (`driver.py`).

`sums.py` connects all this to the ordinary all-reduce, and `parts.py` encodes and masks this peer's parts.
"""
