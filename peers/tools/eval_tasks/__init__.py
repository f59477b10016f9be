"""Scores models on tasks with lm-evaluation-harness. Only `loading.py`, `scoring.py` and `confined.py` import it."""
