"""Checks that need an accelerator: `make gpu`."""
