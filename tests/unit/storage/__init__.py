"""Tests of `swarm.storage`."""
