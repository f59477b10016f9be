"""Spot checks of whether updates really come from the run's shared text (`weights.audited`). See `coordinator.py`."""
