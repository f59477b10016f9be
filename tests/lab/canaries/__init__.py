"""Planted secrets, looked for in all that leaves a real swarm and in the model: `make canaries`."""
