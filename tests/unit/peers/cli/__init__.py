"""Tests of `peers/cli`."""
