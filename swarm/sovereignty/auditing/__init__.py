"""Reads ledgers offline, for `tapestry audit`: checks, comparisons and exports. Begin with `audit.py`."""
