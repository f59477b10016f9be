"""Whole swarms of real engines on the in-memory network, in virtual time."""
