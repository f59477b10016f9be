"""Formats, training loops and metrics services from outside: `make ecosystem` uses real peers."""
