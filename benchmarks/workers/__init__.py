"""Runs each peer of an engine under test in a process of its own. Read `interface.py` first."""
