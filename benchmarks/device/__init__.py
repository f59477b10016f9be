"""`tapestry bench device`: the trainer's step on this machine. Read `measure.py` first."""
