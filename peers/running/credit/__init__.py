"""Adds up the tokens of a run and the credit of each peer from the records, for a peer's screen and for the page."""
