"""Generates `docs/reference/` and the README's figures from the code and the result files: `make reference`."""
