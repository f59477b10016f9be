"""Malformed frames and statements, for every decoder and for live peers."""
