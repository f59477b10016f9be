"""Tests of `peers.lineage`: statements, their verification, and their exports."""
