"""Tests of `peers/founding`."""
