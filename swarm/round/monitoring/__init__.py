"""Watches other peers and this machine beside the rounds, and halts the peer if the run has gone wrong."""
