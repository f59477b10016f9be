"""Reaches peers behind NATs: dial-backs, hole punching and relays. Begin with `relayed.py`."""
