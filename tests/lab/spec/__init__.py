"""Checks the models in `spec/` with Spin: `make lab NAME=spec`."""
