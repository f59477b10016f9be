"""Compares the smallest default model, which has QK-norm and grouped keys, with a plain Llama of its size.

    make lab NAME=architecture TEXT=FILE

FILE is the text of the lab `shakespeare`. Four simulated peers train each model under the charter that `found` plans
for it. With one seed, both get the same batches.
"""

import argparse
import json
from functools import partial
from pathlib import Path
from statistics import mean

import msgspec
from msgspec.structs import replace

from benchmarks.harness import fingerprint, make_out_folder, print_progress, save
from benchmarks.home.charters import as_public, draft
from benchmarks.scaling.pool import SWARM_SOURCES, Pool
from benchmarks.scaling.training import Swarm, train_swarm
from peers.founding.default_model import SHAPES, Llama
from peers.founding.options import RunOptions
from peers.founding.presets import with_home_link_settings
from peers.models.model import build
from swarm.charter.manifest import Charter
from tests.lab.shakespeare.task import LENGTH, PEERS, Task

_MODELS = {"llama": Llama(128, 344, 3), "default": SHAPES[-1]}
_VOCABULARY = 256
_SEEDS = (1, 2, 3)
_TOKENS = 768_000
_TFLOPS = 0.01
_DELAY_STEPS = 1
_MIN_TEXT_BYTES = 50_000
_MAX_TEXT_BYTES = 20_000_000


def founded_charter(shape: Llama) -> Charter:
    """Return the charter that `found --public` plans for this model on four slow CPUs."""
    drafted = as_public(draft(shape.parameters(_VOCABULARY)))
    model = replace(drafted.model, config_json=json.dumps(shape.config(LENGTH)))
    options = RunOptions(peers=PEERS, tflops=_TFLOPS, tokens=_TOKENS)
    return with_home_link_settings(replace(drafted, model=model), options)


class Training(msgspec.Struct, frozen=True):
    """A job for the pool, which returns the held-out loss."""

    model_name: str
    task: Task

    sources = (*SWARM_SOURCES, "peers.founding")

    @property
    def label(self) -> str:
        return f"{self.model_name}, seed {self.task.seed}"

    def run(self) -> tuple[float]:
        charter = founded_charter(_MODELS[self.model_name])
        training = charter.training
        rounds = self.task.steps(PEERS * training.batch_size) // training.round_steps
        swarm = Swarm(speeds=(1.0,) * PEERS, rounds=rounds, delay_steps=_DELAY_STEPS)

        model = build(charter.model.config_json, self.task.seed)
        train_swarm(model, charter, swarm, partial(self.task.batches, batch_size=training.batch_size), self.label)
        return (self.task.score(model),)


def _measure(pool: Pool, model_name: str, text: Path) -> dict[str, object]:
    tasks = [Task(text=str(text), tokens=_TOKENS, seed=seed) for seed in _SEEDS]
    results = pool.results(Training(model_name, task) for task in tasks)
    charter = founded_charter(_MODELS[model_name])
    return {
        "parameters": charter.model.parameters,
        "training": charter.training,
        "losses": [round(result.scores[0], 4) for result in results],
        "cpu_s": round(mean(result.cpu_s for result in results), 1),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text", type=Path, metavar="FILE", help="text of 50 kB to 20 MB")
    parser.add_argument("--out", type=Path, metavar="DIR", required=True, help="a folder for architecture.json")
    options = parser.parse_args()
    if not (options.text.is_file() and _MIN_TEXT_BYTES <= options.text.stat().st_size <= _MAX_TEXT_BYTES):
        parser.error(f"{options.text} must be a file of 50 kB to 20 MB")
    make_out_folder(options.out)
    machine = fingerprint()

    with Pool(print_progress) as pool:
        models = {name: _measure(pool, name, options.text) for name in _MODELS}
    setting = {"machine": machine, "command": "make lab NAME=architecture TEXT=FILE", "tokens": _TOKENS}
    save(options.out, "architecture", setting | {"seeds": _SEEDS, "models": models})


if __name__ == "__main__":
    main()
