"""A peer's committed state, its records and its residual, together with the files that keep them.

Start with `head.py`, which applies a round to the state. `store.py` lists the files of a state folder, `checkpoints.py`
decides when to write the large ones, and `resume.py` restores the state from them after a restart.
"""
