"""The gateway: a peer's trainer whose steps a cluster makes (docs/guides/clusters.md). Begin with `rounds.py`."""
