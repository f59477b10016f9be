"""Tests that run Tapestry's commands as real processes, whose peers train, die and come back."""
