"""`tapestry bench train`: compares the built-in trainer's speed with a bare PyTorch loop. Read `measure.py` first."""
