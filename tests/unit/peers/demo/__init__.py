"""Tests of `peers/demo`."""
