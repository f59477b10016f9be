"""`tapestry bench curves`: held-out loss under different codecs, timings and faults. Read `run.py` first."""
