"""Times Flower's SecAgg+ beside our secure round. Read `__main__.py` first."""
