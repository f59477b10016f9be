"""Tests of `peers/watch`."""
