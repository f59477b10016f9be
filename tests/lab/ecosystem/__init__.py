"""Checks of formats, training loops and metrics services from outside, with real peers: `make lab NAME=ecosystem`."""
