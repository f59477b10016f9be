"""Compares the bytes that network interfaces count with those in the ledgers: `make lab NAME=egress`."""
