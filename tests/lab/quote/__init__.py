"""Checks the costs that the founder's tutorial is quoted: `make lab NAME=quote`."""
