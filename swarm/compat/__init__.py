"""Keeps alive the runs that releases 0.1 to 0.9 founded with a charter that has no `round_seconds`.

Those releases ran such charters on a separate protocol, which 0.10 replaced. `records.py` still verifies the records of
that protocol, and `charters.py` lets the peers of such a run upgrade. The behaviour of this package must not change,
because it describes what those releases signed and stored.
"""
