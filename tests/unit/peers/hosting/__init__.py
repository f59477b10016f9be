"""Tests of `peers/hosting`."""
