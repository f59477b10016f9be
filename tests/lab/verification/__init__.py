"""Measures what verified means and a tolerated fault add to a round: its upload, and its time beside release 0.10."""
