"""Tests of `swarm.node.discovery`."""
