"""The files of a data folder: their formats, and the data set that each belongs to. Begin with `labelling.py`."""
