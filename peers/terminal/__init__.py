"""Pieces of terminal output that all commands share."""
