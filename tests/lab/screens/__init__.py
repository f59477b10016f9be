"""Checks the dashboard in a real browser, and the terminal view: `make lab NAME=screens`."""
