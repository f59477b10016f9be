"""The built-in trainer: inner steps on one device or several. Begin with `trainer.py`."""
