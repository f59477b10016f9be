"""Bundles with which peers leave a run: `make leaving` takes them from a real swarm."""
