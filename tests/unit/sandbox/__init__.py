"""Tests of `swarm.sandbox`: isolating programs from the network, the file system and other processes."""
