"""Long experiments ("labs") that CI leaves out. `make lab` lists them, and `make lab NAME=...` runs one.

To add a lab, give it an entry in `labs.toml`. When a study has answered its question, delete it with its results, and
keep its conclusion in docs/explanations/decisions.md.

Most labs write their figures to a JSON file in benchmarks/results. A *bar* is a target that a figure must meet, and a
lab that misses one usually exits with 1. Result files keep the keys under which they were first written, so a memory
mode is called "rung" there.
"""
