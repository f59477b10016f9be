"""Plants secrets in a real swarm's text, and looks for them in all that leaves it: `make lab NAME=canaries`."""
