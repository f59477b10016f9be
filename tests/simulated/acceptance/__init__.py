"""Acceptance tests for data governance and for bad input."""
