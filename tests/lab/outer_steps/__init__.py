"""Compares outer steps for new models, adopted models and adapters: `make lab NAME=outer_steps`."""
