"""Tests of exit bundles, with which peers leave a run. `make leaving` tests them with a real swarm."""
