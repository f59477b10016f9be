"""The node process, which talks to the swarm on a trainer's behalf, and the trainer's end of the link between them.

A node handles updates and Shared Bases, but never reads a member's data. Start with `engine.py`, which runs a peer's
rounds on any network. `lifecycle/process.py` starts it on the real one.
"""
