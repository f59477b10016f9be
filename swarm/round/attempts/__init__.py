"""Runs one attempt at a round: the leader forms a roster, and its peers reduce, vote and commit.

Read `lead.py`, `follow.py` and `shared_steps.py` first.
"""
