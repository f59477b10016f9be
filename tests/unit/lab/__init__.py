"""Tests of the tools in tests/lab, whose long experiments ("labs") do not run in CI."""
