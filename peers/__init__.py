"""The programs that take part in a run: the built-in trainer, its supervisor, and the `tapestry` command."""

import swarm as swarm  # lets the module names of earlier releases work (swarm/moved.py)
from swarm.hub_code import disable_hub_kernels_by_default

disable_hub_kernels_by_default()
