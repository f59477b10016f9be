"""Catching up: peers fetch records, results and states with this package, and donors give them.

Read `catchup.py` first.
"""
