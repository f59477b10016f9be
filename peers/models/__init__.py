"""Models: their source, their files, their weights as a flat vector or a folder, their loss and their scores."""
