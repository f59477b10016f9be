"""A peer's Shared Base, records and residual, and the files that keep them.

Read `head.py` first. `store.py` lists the files of a state folder.
"""
