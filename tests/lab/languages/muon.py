"""Checks the guards and the limits on means with real updates of Muon: `make lab NAME=muon`. Needs `apt-get`.

The model and its training settings are the smallest that `tapestry found` chooses, trained from scratch.

Fails if the guards leave out an honest peer or miss a broken one, or if an update is above the limit on means.

Shape letters: R rounds, P peers, N elements of the vector, T tokens.
"""

import argparse
import hashlib
import json
import sys
import tempfile
from pathlib import Path

import numpy as np
import torch
from msgspec.structs import replace

from benchmarks.harness import fingerprint
from benchmarks.home.charters import founded_charter
from peers.founding.default_model import SHAPES
from peers.founding.options import RunOptions
from peers.machine.accelerator import cpu
from peers.models.model import build, load_vector
from peers.training.step import InnerStep
from swarm.chain.lengths import MAX_REACHES, MAX_TIMES_RECENT
from swarm.charter import manifest
from swarm.vector.flatten import gather, named_parameters
from swarm.vector.grid import Grid, Vector
from tests.lab.languages.guarded_groups import rows
from tests.lab.languages.updates import LANGUAGES, Training, fortunes
from tests.summary import write_summary

ROUNDS = 8
INNER_STEPS = 10
BATCH_SIZE = 4
SEQUENCE_LENGTH = 64
CHUNK_ELEMENTS = 2**15
"""Fewer than a run's, so that every owner has several chunks, as with a large model."""


def updates(training: manifest.Training, cache: Path) -> Vector:
    """Return the updates (R, P, N), cached. The last peer is German and has AdamW, as a user's own loop may."""
    path = cache / f"muon-{hashlib.sha256(repr((SHAPES[-1], training)).encode()).hexdigest()[:12]}.npy"
    if not path.exists():
        np.save(cache / "unfinished-muon.npy", _train(training, cache))
        (cache / "unfinished-muon.npy").rename(path)
    return np.load(path)


def _train(training: manifest.Training, cache: Path) -> Vector:
    config = json.dumps(SHAPES[-1].config(SEQUENCE_LENGTH))
    with_adamw = replace(training, recipe=replace(training.recipe, optimizer="adamw"))
    steps = [
        InnerStep(build(config, 0), peer_training, cpu())
        for peer_training in (*[training] * len(LANGUAGES), with_adamw)
    ]
    texts = {code: torch.tensor(list("\n".join(fortunes(code, cache)[:3000]).encode())) for code in set(LANGUAGES)}
    base_N = np.empty(steps[0].model.num_parameters(), np.float32)
    gather(named_parameters(steps[0].model), base_N)
    x_RPN = np.empty((ROUNDS, len(steps), base_N.size), np.float32)
    random = torch.Generator().manual_seed(0)
    for x_PN in x_RPN:
        for step, language, x_N in zip(steps, (*LANGUAGES, "de"), x_PN, strict=True):
            load_vector(step.model, base_N)
            windows = texts[language].unfold(0, SEQUENCE_LENGTH + 1, 1)
            for _ in range(INNER_STEPS):
                step(windows[torch.randint(len(windows), (BATCH_SIZE,), generator=random)])
            gather(named_parameters(step.model), x_N)
            np.subtract(base_N, x_N, out=x_N)
        base_N -= x_PN.mean(axis=0)
    return x_RPN


def lengths(x_RPN: Vector, reach: float) -> dict[str, float]:
    """Root mean squares of chunks, as `swarm.chain.lengths` limits them."""
    grid = Grid(x_RPN.shape[-1], CHUNK_ELEMENTS)

    def of_chunks(x: Vector) -> Vector:
        return np.stack([np.sqrt(np.mean(x[..., grid.bounds(chunk)] ** 2, -1)) for chunk in range(grid.chunks)], -1)

    singles = of_chunks(x_RPN)
    means = of_chunks(x_RPN[:, :-1].mean(axis=1))
    return {
        "longest_update_in_reaches": float(singles[:, :-1].max() / reach),
        "largest_rise_of_a_mean": float((means[1:] / means[:-1]).max()),
        "adamw_by_muon": float(np.median(singles[:, -1] / singles[:, 0])),
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cache", type=Path, default=Path(tempfile.gettempdir(), "languages"), help="keeps updates")
    parser.add_argument("--out", type=Path, help="a JSON file for the result")
    options = parser.parse_args()
    machine = fingerprint()
    options.cache.mkdir(parents=True, exist_ok=True)
    training = founded_charter(SHAPES[-1].parameters(256), RunOptions.link_mbit).training
    training = replace(training, batch_size=BATCH_SIZE, sequence_length=SEQUENCE_LENGTH)
    x_RPN = updates(training, options.cache.resolve())
    measured = lengths(x_RPN, training.inner_lr * INNER_STEPS)
    results = list(rows(Training(training.inner_lr, is_tied=True), x_RPN, CHUNK_ELEMENTS))
    for row in results:
        print("ok    " if row.holds else "FAILED", row)
    print(measured)
    write_summary(
        options.out, machine, "make lab NAME=muon", {"parameters": x_RPN.shape[-1], **measured, "rows": results}
    )
    is_within = (
        measured["longest_update_in_reaches"] < MAX_REACHES and measured["largest_rise_of_a_mean"] < MAX_TIMES_RECENT
    )
    return 0 if is_within and all(row.holds for row in results) else 1


if __name__ == "__main__":
    sys.exit(main())
