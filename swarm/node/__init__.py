"""The node process, which talks to the swarm for a trainer, and the trainer's end of the link between the two.

A node handles updates and bases, and never reads a member's data. Read `engine.py` first: it runs a peer's rounds on
any network. `lifecycle/process.py` starts it on the real one.
"""
