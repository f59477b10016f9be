"""Reads text files that people have written, and makes text from strangers safe to display."""
