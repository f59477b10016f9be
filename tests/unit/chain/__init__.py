"""Tests of `swarm.chain`."""
