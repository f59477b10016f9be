"""Finds a data folder's files, their formats, and the data set that each belongs to. Start at `labelling.py`."""
