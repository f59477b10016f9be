"""The programs that take part in a run: the built-in trainer, its supervisor, and the `tapestry` command."""

from peers.machine.windows_errors import exit_if_blocked

with exit_if_blocked():  # This loads the command's first DLLs, before its `main` can catch anything.
    import swarm as swarm  # lets the module names of earlier releases work (swarm/moved.py)
