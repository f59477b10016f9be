"""`tapestry charter`: makes, signs, amends and prints a run's charter. Begin with `commands.py`."""
