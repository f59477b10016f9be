"""`tapestry bench home`: real engines on home PCs and one server, in virtual time. Begin with `play.py`."""
