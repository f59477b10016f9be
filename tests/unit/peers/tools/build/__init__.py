"""Tests of `peers.tools.build`: `make builds` makes whole builds, and kills them."""
