"""Support for runs that train a LoRA adapter on frozen weights. Begin with `adapter.py` and `frozen.py`."""
