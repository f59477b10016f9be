"""Tests of `peers/page`."""
