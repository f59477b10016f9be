"""Tests of the lab suites' own tools."""
