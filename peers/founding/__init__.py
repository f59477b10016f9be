"""Creates a new run: turns a founder's few options into a complete charter and the initial weights.

`options.py` holds what the founder typed, and `charter.py` drafts and writes the charter. Once the model is known, a
preset (`presets.py`) fills in everything that was left open, using `hyperparameters.py`, `pacing.py` and `clusters.py`.
Those rely on the predictions of `throughput.py`. `summary.py` then explains the choices to the founder.
"""
