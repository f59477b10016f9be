"""Measures the memory of adapter runs, and compares it with the prediction: `make lab NAME=frozen`."""
