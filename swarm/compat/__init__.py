"""Keeps the runs of releases 0.1 to 0.9 going, whose charters have no `round_seconds`.

Those releases ran such a charter on a protocol of its own. Its records still verify (`records.py`), and its peers
upgrade together (`charters.py`). Everything here is frozen: it describes what those releases signed and stored.
"""
