"""Tests of `swarm/diloco`."""
