"""Tests of `peers/machine`."""
