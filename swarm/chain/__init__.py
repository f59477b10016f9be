"""Defines the chain of commit records, and the voters that decide them.

Everything here is pure, without disk or network, so all peers reach the same verdict on the same bytes. Read
`records.py` first, and then `position.py`. `run.py` has everything that follows from the charter.
"""
