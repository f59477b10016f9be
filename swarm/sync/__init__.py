"""Follows the chain of records, and catches up with its state. Donors give both with this package too.

Read `client.py` first, then `catchup.py`.
"""
