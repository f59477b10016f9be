"""Keeps documents, messages and module names compatible between releases."""
