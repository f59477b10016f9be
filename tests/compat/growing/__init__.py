"""Holds that signed, sent and stored types keep everything that a release had."""
