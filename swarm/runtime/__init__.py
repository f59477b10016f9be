"""Deals with the Python process and its installation: the platform, installed packages, Hub code and output logs."""
