"""Tests of `peers/models`."""
