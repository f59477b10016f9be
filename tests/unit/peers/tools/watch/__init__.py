"""Tests of `peers/tools/watch`."""
