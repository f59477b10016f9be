"""Equivalents of the C extensions in numpy and torch, for machines without a compiler and as a reference in tests."""
