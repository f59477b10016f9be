"""Checks that signed, sent and stored types keep every field that a release had."""
