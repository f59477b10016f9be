"""Tests of `swarm/observer`."""
