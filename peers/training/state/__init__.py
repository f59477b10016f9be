"""Keeps the inner optimizer's state over restarts. Begin with `inner_state.py`."""
