"""The node's link to its trainer, and the account of the updates that come over it. Read `interface.py` first."""
