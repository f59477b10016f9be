"""`tapestry bench train`: the built-in trainer beside a bare loop. Read `measure.py` first."""
