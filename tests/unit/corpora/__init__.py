"""Tests of `swarm.corpora`: distributing corpus shards and model files among peers."""
