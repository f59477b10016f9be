"""Tests of `swarm.node.reporting`."""
