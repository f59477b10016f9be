"""A consortium's whole life, with its ordinary mishaps: `make lab NAME=life`."""
