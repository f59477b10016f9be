"""A model of a billion parameters is founded, joined, trained and exported on small machines."""
