"""Cases of data governance and of bad input, by name."""
