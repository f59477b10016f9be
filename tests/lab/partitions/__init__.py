"""A real swarm on two sides of a cable that is cut."""
