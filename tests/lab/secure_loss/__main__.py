"""Measures the held-out loss under secure sums in one byte, beside plain 8-bit averaging and trainers that wait.

Run it with `make lab NAME=secure_loss`. `study.py` describes the trainings.
"""

import argparse
from pathlib import Path
from statistics import mean
from tempfile import TemporaryDirectory
from typing import Any

import torch
from msgspec.structs import replace

from benchmarks.curves.training import Texts
from benchmarks.harness import fingerprint, print_progress, to_json
from benchmarks.scaling.setting import corpus_with
from swarm.charter.manifest import Mean
from swarm.clock import thread_cpu_s
from tests.lab.secure_loss import study
from tests.lab.secure_loss.study import DELAY_STEPS, LANGUAGES, PASSES, PASSES_OF_WAITING, Outcome

SEEDS = tuple(range(1, 11))
"""Seeds differ by more than the half per cent that the study has to resolve, so it takes the mean of ten."""
SEEDS_OF_WAITING = SEEDS[:3]
"""Waiting changes the loss by several per cent, which three seeds show."""


def _compare(members: int, texts: Texts) -> dict[str, Any]:
    """Train every variant with each of its seeds, and return the outcomes with the settings."""
    secure = study.secure_charter(members, PASSES)
    shorter = study.secure_charter(members, PASSES_OF_WAITING)
    variants = {
        "plain": (replace(secure, aggregation=Mean()), PASSES, DELAY_STEPS, SEEDS),
        "secure": (secure, PASSES, DELAY_STEPS, SEEDS),
        "waiting_equal_steps": (secure, PASSES, 0, SEEDS_OF_WAITING),
        "waiting_equal_time": (shorter, PASSES_OF_WAITING, 0, SEEDS_OF_WAITING),
    }

    outcomes: dict[str, list[Outcome]] = {name: [] for name in variants}
    for name, (charter, passes, delay_steps, seeds) in variants.items():
        for seed in seeds:
            outcome = study.train(charter, texts, seed=seed, passes=passes, delay_steps=delay_steps)
            outcomes[name].append(outcome)
            print_progress(
                f"{members} members, {name}, seed {seed}: {mean(outcome.bits_by_language):.4f} bits per byte"
            )

    return {
        "members": members,
        "member_languages": LANGUAGES[members],
        "training": secure.training,
        "outer": secure.outer,
        "reduce": secure.reduce,
        "aggregation": secure.aggregation,
        **outcomes,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, required=True)
    options = parser.parse_args()
    machine = fingerprint()
    torch.set_num_threads(1)

    swarms: list[dict[str, Any]] = []
    for members, languages in LANGUAGES.items():
        corpus = corpus_with(languages, print_progress)
        with TemporaryDirectory() as folder:
            swarms.append(_compare(members, study.write_member_texts(corpus, members, Path(folder))))

    document = {
        "machine": machine,
        "command": "make lab NAME=secure_loss",
        "parameters": study.SIZE.parameters,
        "seeds": SEEDS,
        "passes": PASSES,
        "passes_of_waiting": PASSES_OF_WAITING,
        "delay_steps": DELAY_STEPS,
        "cpu_s": round(thread_cpu_s()),
        "swarms": swarms,
    }
    options.out.write_text(to_json(document) + "\n")


if __name__ == "__main__":
    main()
