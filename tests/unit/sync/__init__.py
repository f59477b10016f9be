"""Tests of `swarm.sync`."""
