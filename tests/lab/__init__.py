"""Long experiments ("labs") that CI leaves out. `make lab` lists them, and `make lab NAME=...` runs one.

To add a lab, give it an entry in `labs.toml`. A lab stores result files in benchmarks/results only if a table of the
manual or a test reads them, because each must be measured again when the code changes. All other labs are checks. When
a study has answered its question, delete it, and keep its conclusion in a comment at the choice that it has decided.

A *bar* is a target that a figure must meet, and a lab that misses one usually exits with 1. Result files keep the keys
under which they were first written, so a memory mode is called "rung" there.
"""
