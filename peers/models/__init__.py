"""Open models: where they come from, the files that belong to them, and their weights as a folder."""
