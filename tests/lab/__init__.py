"""Long experiments ("labs") that CI leaves out. `make lab` lists them, and `make lab NAME=...` runs one.

Most labs write their figures to a JSON file in benchmarks/results. A *bar* is a target that a figure must meet, and a
lab that misses one usually exits with 1. Result files keep the keys under which they were first written, so a memory
mode is called "rung" there.
"""
