"""Trains without a swarm, from the same adapter and with the same batches and rates as the peers."""

from collections.abc import Sequence
from itertools import cycle, islice
from pathlib import Path

import torch
from transformers import AutoTokenizer

from benchmarks.harness import print_progress
from peers.founding.hyperparameters import usual_decay
from peers.training.learning_rate import share_at
from swarm.charter.manifest import Training
from tests.lab.rerankers.example import reranker
from tests.lab.rerankers.settings import BATCH_SIZE, DATA_FOLDER, INNER_STEPS, PRETRAINED_FOLDER, RATE, ROUNDS, SEED


def train_baseline(sites: Sequence[str], folder: Path) -> dict:
    """Train on the mixed queries of `sites` for as many steps as their peers make in all, and save the model."""
    tokenizer = AutoTokenizer.from_pretrained(PRETRAINED_FOLDER)
    model = reranker.load_model(PRETRAINED_FOLDER)
    optimizer = torch.optim.AdamW(reranker.trained_parameters(model).values())
    training = Training(inner_steps=INNER_STEPS * len(sites))

    training_sets = [reranker.read_queries(DATA_FOLDER / site / "train.jsonl") for site in sites]
    streams = [reranker.shuffle_endlessly(queries, SEED) for queries in training_sets]
    mixed = (next(stream) for stream in cycle(streams))

    for round_number in range(1, ROUNDS + 1):
        total_loss = 0.0
        for step in range(training.inner_steps):
            total_loss += reranker.compute_gradients(model, tokenizer, list(islice(mixed, BATCH_SIZE)))
            optimizer.param_groups[0]["lr"] = RATE * share_at(training, usual_decay(ROUNDS), round_number, step)
            optimizer.step()
            optimizer.zero_grad()
        print_progress(f"{folder}: {round_number} of {ROUNDS}, loss {total_loss / training.inner_steps:.3f}")

    model.save_pretrained(folder)
    return {"queries": ROUNDS * training.inner_steps * BATCH_SIZE}
