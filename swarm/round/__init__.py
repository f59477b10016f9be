"""A round on one peer: an attempt forms a group under a leader, reduces its updates, and votes on the result.

This package decides which peers are in a round and what a round commits. `swarm.reduce` has the arithmetic of the mean,
`swarm.storage` the state that a peer stands on, and the trainer makes the inner steps. Read `round.py` first.
"""
