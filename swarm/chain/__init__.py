"""The chain of commit records, and the voters that decide them. Everything here is pure: no disk and no network.

Read `records.py` first, then `position.py`. `run.py` has everything that follows from the charter.
"""
