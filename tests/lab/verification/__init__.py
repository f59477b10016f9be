"""Counts what the voters of large runs verify, for `make lab NAME=forgeries`."""
