"""Compatibility with earlier releases: their users' programs, stored files and runs must keep working."""
