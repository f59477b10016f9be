"""Tests of `peers/running`."""
