"""Data sovereignty: the policy that labels a peer's data, the gate that checks each update, and the ledger of frames.

This package sends nothing itself. `swarm.net.audited` checks a permit and writes a ledger entry before it sends each
frame. Read `gate.py` first, then `permit.py` and `ledger.py`.
"""
