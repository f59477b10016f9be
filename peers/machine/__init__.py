"""Inspects this machine's accelerator, memory and disk, and predicts whether a run fits into them.

`discovery` finds the device and `resources` measures what is free. `memory_plan` chooses how the trainer holds the
model, `needs` predicts what a run then takes, and `fit` decides whether the machine has that much. Only `device`
imports torch, so a peer can refuse a run before anything slow is loaded.
"""
