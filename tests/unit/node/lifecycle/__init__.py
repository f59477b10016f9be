"""Tests of `swarm.node.lifecycle`."""
