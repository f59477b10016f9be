"""Records real held-out loss curves, with which the tests check the alarms on a run's loss: `make lab NAME=alarms`.

One process trains a tiny transformer at a constant rate, first healthily and then with each of `FAULTS`. In the curve
"nights", the batch is five times as large for a third of each day, as when more PCs train at night.
"""

import argparse
from copy import deepcopy
from pathlib import Path

import numpy as np
import torch

from benchmarks.harness import fingerprint
from benchmarks.home import learning
from tests.summary import write_summary

SCORES = 360
STEPS = 4
DAY_SCORES = 72
DAMAGED_FROM = 240
RATE = 2e-3
LENGTH = 32
FAULTS = ("negated quarter", "noise", "no work", "tenfold rate", "repeated text")
TEXT_BL = torch.tensor(learning._TEXT).long().unfold(0, LENGTH + 1, LENGTH)
TEXT_BL = TEXT_BL[np.random.default_rng(0).permutation(len(TEXT_BL))]
HELD_OUT_BL = TEXT_BL[:32]
TRAINED_BL = TEXT_BL[32:]


def train(weights_N: torch.Tensor, optimizer: torch.optim.Optimizer, kind: str, scores: int) -> list[float]:
    """Train in place with the fault or pattern `kind`, and return the held-out loss after every `STEPS` steps."""
    losses = []
    optimizer.param_groups[0]["lr"] = RATE * (10 if kind == "tenfold rate" else 1)
    for score in range(scores):
        batch = 20 if kind == "nights" and score % DAY_SCORES < DAY_SCORES // 3 else 4
        for _ in range(STEPS):
            if kind in ("noise", "no work"):
                weights_N.grad = 1e-3 * (kind == "noise") * torch.randn_like(weights_N)
            else:
                drawn_B = torch.randint(500 if kind == "repeated text" else len(TRAINED_BL), (batch,))
                weights_N.grad = learning.gradient(weights_N, TRAINED_BL[drawn_B])
                weights_N.grad[::4] *= -1 if kind == "negated quarter" else 1
            optimizer.step()
        losses.append(round(float(learning.loss(weights_N, HELD_OUT_BL)), 4))
    return losses


def start() -> tuple[torch.Tensor, torch.optim.Optimizer]:
    torch.manual_seed(0)
    weights_N = 0.02 * torch.randn(learning.PARAMETERS)
    return weights_N, torch.optim.AdamW([weights_N], fused=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, help="a file for the result")
    out = parser.parse_args().out
    machine = fingerprint()
    torch.set_num_threads(1)
    state = start()
    before = train(*state, "steady", DAMAGED_FROM)
    after = {kind: train(*deepcopy(state), kind, SCORES - DAMAGED_FROM) for kind in ("steady", *FAULTS)}
    curves = {"before": before, "after": after, "nights": train(*start(), "nights", SCORES)}
    write_summary(out, machine, "python -m tests.lab.alarms", curves)


if __name__ == "__main__":
    main()
