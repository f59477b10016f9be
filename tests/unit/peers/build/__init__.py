"""Tests of `peers.build`: `make builds` makes whole builds, and kills them."""
