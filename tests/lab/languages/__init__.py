"""Checks the guards on real updates of peers with different languages: `make lab NAME=languages`."""
