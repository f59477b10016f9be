"""Runs the rounds on one peer.

In each attempt at a round, the peers form a group under a leader, average their updates, and vote on the result. This
package decides which peers take part in a round and what the round commits. The arithmetic of the mean is in
`swarm.reduce`, and the committed state is in `swarm.storage`. Read `round.py` first.
"""
