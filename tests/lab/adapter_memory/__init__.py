"""The memory of adapter runs, beside the prediction."""
