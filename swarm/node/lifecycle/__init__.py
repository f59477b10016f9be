"""Starts, runs and stops the node process. Read `process.py` first."""
