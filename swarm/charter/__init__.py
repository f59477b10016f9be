"""The signed documents that govern a run: the charter, passports, amendments, revocations and restarts.

The charter contains every setting that changes the maths, and is the same on all peers. A peer's local settings are in
`swarm.node.lifecycle.config` instead. Read `manifest.py` first, which has every field, and then `rules.py`, which says
which values are valid. This package opens no connections.
"""
