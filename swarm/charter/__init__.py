"""The signed rules of a run: charter, passports, amendments, revocations, restarts. Opens no connection.

The charter names everything that changes the maths, and is the same on every peer. A peer's own settings are in
`swarm.node.lifecycle.config`. Read `manifest.py` first: it has every field. `rules.py` says which values go together.
"""
