"""Runs the pilot demo to its end, and checks its report in a browser: `make lab NAME=pilot` (a few minutes; Linux)."""
