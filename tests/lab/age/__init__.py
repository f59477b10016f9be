"""A restart and a newcomer on a chain of months, with real processes: `make lab NAME=age`."""
