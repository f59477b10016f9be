"""Tests of `peers.hosting`."""
