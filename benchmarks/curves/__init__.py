"""`tapestry bench curves`: measures how codecs, pacing and faults affect the held-out loss. Read `run.py` first."""
