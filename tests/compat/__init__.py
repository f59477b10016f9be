"""Promises to users of earlier releases: their programs, their stored files and their runs."""
