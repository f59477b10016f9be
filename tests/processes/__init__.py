"""Real peers as processes that train, die and come back."""
