"""Tests of `swarm.node.sinks`."""
