"""Holds the system calls that differ between operating systems, so that other packages need not know which one runs.

Import from the modules in this folder. Where systems differ much, such a module chooses between its namesakes in
`posix` (Linux and macOS) and `windows`. The POSIX docstrings state what a function promises on every system, and
`tests/unit/platform` holds both implementations to that. Functions report the system's failures as OSError.

This file imports nothing, because the sandbox's launcher loads it without site packages.
"""
