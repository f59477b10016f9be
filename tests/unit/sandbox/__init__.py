"""Tests of `swarm.sandbox`: programs inside their walls."""
