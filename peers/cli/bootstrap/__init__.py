"""`tapestry bootstrap`: starts a run's bootstrap node. Begin with `commands.py`."""
