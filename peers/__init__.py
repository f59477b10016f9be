"""The programs that take part in a run: the built-in trainer, its supervisor, and the `tapestry` command."""

import swarm as swarm  # lets the module names of earlier releases work (swarm/moved.py)
