"""This machine: its accelerator, memory and disk, and whether a run fits into them."""
