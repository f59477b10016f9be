"""Hosts a run on the machine that also trains it, for `tapestry start` and `swarm.start`."""
