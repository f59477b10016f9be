"""Runs a peer for `tapestry join`: its checks, its processes and its screen. Start with `run.py`."""
