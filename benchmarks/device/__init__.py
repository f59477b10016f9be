"""Benchmarks of the trainer's step on this machine.

`speed.py` is the quick `tapestry bench`, and `measure.py` is the more thorough `tapestry bench device`.
"""
