"""Checks and counts the CUDA path without a GPU: `make lab NAME=cuda`."""
