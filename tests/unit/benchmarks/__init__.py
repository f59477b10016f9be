"""Tests of `swarm/benchmarks`."""
