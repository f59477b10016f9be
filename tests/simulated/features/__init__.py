"""Whole simulated swarms, each of which shows one feature."""
