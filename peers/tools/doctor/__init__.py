"""Checks for everything that can keep this machine from taking part, with a remedy for each problem."""
