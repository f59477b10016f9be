"""Tests of `peers/training/lean`."""
