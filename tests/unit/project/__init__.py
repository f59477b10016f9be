"""Tests of the repository as a whole: its docs, packaging and import rules."""
