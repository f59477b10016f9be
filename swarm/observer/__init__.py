"""Programs that take no part in a run: they watch it, or fetch its model."""
