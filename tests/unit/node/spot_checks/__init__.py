"""Tests of `swarm.node.spot_checks`."""
