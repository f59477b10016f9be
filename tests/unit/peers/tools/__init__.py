"""Tests of `peers.tools`."""
