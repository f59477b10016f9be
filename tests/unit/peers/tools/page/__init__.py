"""Tests of `peers/tools/page`."""
