"""Runs a peer for `tapestry join` and `tapestry peer`: its checks, its processes and its screen."""
