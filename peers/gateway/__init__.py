"""The gateway: a peer's trainer whose steps a job on a cluster makes (docs/clusters.md). Begin with `rounds.py`."""
