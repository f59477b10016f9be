"""Lets a new or returning peer catch up: it fetches and verifies the chain of records, and then the state they lead to.

A *source* is a peer that supplies records, results or pieces of a state, and this package implements that side too
(`state_server.py`). Read `client.py` first, which follows the records, and then `catchup.py`, which obtains the state.
"""
