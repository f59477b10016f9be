"""DiLoCo in the trainer's process. `algorithm.py` shows all of it; `optimizer.py` is what a training loop steps."""
