"""Checks that a model learns what the reader of a document sees, and nothing else. `__main__.py` says how."""
