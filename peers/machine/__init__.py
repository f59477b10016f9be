"""Inspects this machine's accelerator, memory and disk, and predicts whether a run fits into them.

`discovery` finds the device and `resources` measures what is free. `needs` predicts what a run takes, and `fit`
compares the two. Only `device` imports torch, so a peer can refuse a run before anything slow is loaded.
"""
