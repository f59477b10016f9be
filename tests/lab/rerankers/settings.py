"""The settings that all models of the study share, and the places in its working folder. None was tuned."""

from pathlib import Path

MODEL = "cross-encoder/ms-marco-MiniLM-L6-v2"
ROUNDS = 6
INNER_STEPS = 10
BATCH_SIZE = 8
"""With the rounds and steps above, a site reads each of its training queries once."""
RATE = 1e-3
"""About what `found --lora` gives a language model of this size."""
SEED = 0

PRETRAINED_FOLDER = Path("minilm")
DATA_FOLDER = Path("data")
