"""`tapestry bench quantise` and `blocks`: speed, error and size of codecs. Read `measure.py` first."""
