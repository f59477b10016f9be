"""Data sovereignty: a peer's data policy, the gate that enforces it, and the ledger of all that the peer has sent.

This package sends nothing itself. `swarm.net.audited` checks a permit from the gate and writes a ledger entry before it
sends each message (frame). Read `gate.py` first, then `permit.py` and `ledger.py`.
"""
