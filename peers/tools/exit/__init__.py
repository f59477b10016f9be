"""Leaving: writes everything that a peer takes along to one signed file, checks such a file, and restores it."""
