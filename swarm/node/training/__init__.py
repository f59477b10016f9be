"""Connects a node to its trainer, and keeps account of the updates that the trainer delivers.

Read `interface.py` first. `link.py` implements that interface across two processes, and `updates.py` uses it.
"""
