"""Checks a round's means before this peer votes for them, and acts on those that are wrong or missing.

Read `checks.py` and `verification.py` first.
"""
