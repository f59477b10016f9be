"""Tests of `swarm.node.training`."""
