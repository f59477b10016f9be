"""Tests of whole histories of decisions, which members make with the ordinary commands (`consortium.py`)."""
