"""Tools for a clone, which are not part of the installed package."""
