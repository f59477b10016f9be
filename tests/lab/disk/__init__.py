"""Real peers beside what `join` states of their disk and traffic, and beside the model of `bench home`."""
