"""Offline checks, comparisons and exports of ledgers, for `tapestry audit`. Start reading at `audit.py`."""
