"""Two real peers with a large model, beside what `peers/machine/needs.py` predicts: `make large`."""
