"""Tests of `peers/cluster`."""
