"""Runs the notebook for a borrowed GPU on the CPU: `make lab NAME=notebook`."""
