"""Tests of `peers/training`."""
