"""`tapestry bench home --members`: a consortium of clusters with secure sums, in virtual time. Begin with `play.py`."""
