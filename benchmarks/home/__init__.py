"""`tapestry bench home` simulates a run of home PCs and servers, with real engines in virtual time. See `play.py`."""
