"""Compares outer momentum on request with the plain mean, for many kinds of training loops."""
