"""The WAN lab, which emulates a wide-area network on one Linux machine, and the benchmarks that run in it.

`topology.py` describes a network, `plan.py` turns it into commands, and `lab.py` starts it. `run.py` is the entry point
of `tapestry bench wan`, which measures the networks in `scenarios.py`.
"""
