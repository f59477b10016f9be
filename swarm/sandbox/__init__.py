"""Sandboxes, enforced by the kernel: a trainer gets nothing but its data, and a node never gets the data."""
