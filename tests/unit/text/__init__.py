"""Tests of `swarm.text`."""
