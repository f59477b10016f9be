"""Tests of `peers.tools.lineage`: statements, their verification, and their exports."""
