"""Signs statements of where a model comes from, verifies them against a run's records, and exports them."""
