"""`tapestry bench allreduce`: our engine and its competitors on loopback. Read `rounds.py` first."""
