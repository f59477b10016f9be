"""Tests of `swarm.chain`, `swarm.storage` and `swarm.sync`, which share their sample chains."""
