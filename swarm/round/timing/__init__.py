"""Decides when a round is due, which peers to expect in it, and how long to wait for them.

Read `due.py` and `waiting.py` first.
"""
