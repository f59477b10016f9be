"""Lets the kernel confine processes: a trainer gets nothing but its data, and a node never gets the data."""
