"""Tests of `peers/data`."""
