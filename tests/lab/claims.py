"""Measures what honest peers of unequal speeds lose by `weights.bounded_claims`: `make lab NAME=claims`.

Each swarm trains a tiny model twice with the same batches and for the same time: under the weights that `found` wrote
in release 0.10, and under those that it writes now. All swarms have the same total speed, and so the same tokens.
"""

import argparse
from pathlib import Path
from typing import Any, NamedTuple

from msgspec.structs import replace

from benchmarks.harness import fingerprint, print_progress, to_json
from benchmarks.scaling.jobs import SIZES, SwarmJob
from benchmarks.scaling.pool import Pool
from benchmarks.scaling.setting import Setting, cache_folder
from peers.founding.claims import member_cap_percent
from swarm.charter.manifest import Weights

SIZE = replace(SIZES["long"], batch_size=4, steps=640, held_out_bytes=65_536)
LANGUAGES = ("fr", "id")
SEEDS = (1, 2, 3)
MEMBERS = 4


class Case(NamedTuple):
    """A swarm, and the caps on one peer's weight in release 0.10 and now."""

    kind: str
    speeds: tuple[int, ...]
    old_cap_percent: int
    cap_percent: int


_CAP_PERCENT = member_cap_percent(MEMBERS, faults=1)
CASES = (
    Case("members", (1, 1, 1, 1), 50, _CAP_PERCENT),
    Case("members", (1, 1, 2, 4), 50, _CAP_PERCENT),
    Case("members", (1, 1, 1, 8), 50, _CAP_PERCENT),
    Case("members", (1, 4, 4, 4), 50, _CAP_PERCENT),
    Case("volunteers", (1, 1, 1, 1, 1, 1, 1, 1, 10), 100, 100),
)


def _jobs(setting: Setting, case: Case, *, is_bounded: bool) -> list[SwarmJob]:
    """Return a training for each seed."""
    cap_percent = case.cap_percent if is_bounded else case.old_cap_percent
    # A tiny run has few rounds, so it needs a plan for them. This one never limits an honest round.
    round_tokens = setting.defaults.weights.round_tokens if is_bounded else 0
    weights = Weights(policy="tokens", cap_percent=cap_percent, bounded_claims=is_bounded, round_tokens=round_tokens)
    speeds = tuple(MEMBERS * speed / sum(case.speeds) for speed in case.speeds)
    swarm = replace(setting.swarm(len(speeds)), speeds=speeds)
    return [setting.job(replace(setting.defaults, weights=weights), swarm, seed) for seed in SEEDS]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, required=True)
    options = parser.parse_args()
    machine = fingerprint()
    setting = Setting.for_new_model(SIZE, LANGUAGES, print_progress)

    swarms: list[dict[str, Any]] = []
    with Pool(print_progress, cache_folder()) as pool:
        for case in CASES:
            jobs = _jobs(setting, case, is_bounded=False) + _jobs(setting, case, is_bounded=True)
            losses = [trained.scores[-1] for trained in pool.results(jobs)]
            swarms.append(case._asdict() | {"old_bits": losses[: len(SEEDS)], "bits": losses[len(SEEDS) :]})

    training = setting.defaults.training
    document = {
        "machine": machine,
        "command": "make lab NAME=claims",
        "parameters": SIZE.parameters,
        "languages": LANGUAGES,
        "seeds": SEEDS,
        "steps": MEMBERS * SIZE.steps,
        "outer_steps": setting.rounds // training.fragments,
        "swarms": swarms,
    }
    options.out.write_text(to_json(document) + "\n")


if __name__ == "__main__":
    main()
