"""Keeps the machine awake while a peer works, and stops the peer before a suspend or a shutdown. See `manager.py`."""
