"""The bytes that network interfaces count, beside the ledgers: `make egress`."""
