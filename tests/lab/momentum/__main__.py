"""Compares the outer step that training loops get by default with that of release 0.11, in simulated swarms.

    make lab NAME=momentum TEXT=FILE

FILE is data/tinyshakespeare/input.txt of github.com/karpathy/char-rnn. The rule's constants were chosen on Tapestry's
manual, which here serves only to pretrain a model. Finished runs are kept, so an interrupted lab resumes.
"""

import argparse
import hashlib
from pathlib import Path
from statistics import mean
from typing import Any

from msgspec.structs import replace

from benchmarks.harness import fingerprint, make_out_folder, print_progress, save
from benchmarks.scaling.pool import Pool
from peers.demo.text.corpus import default_cache
from tests.lab.momentum.training import Case, Method, Training

_DOCS = Path(__file__).parents[3] / "docs"
_SEEDS = (1, 2, 3)
_TUNING_SEED = 0
_RATES = (1e-3, 2e-3, 5e-3, 1e-2, 2e-2)
_MIN_TEXT_BYTES = 50_000
_MAX_TEXT_BYTES = 20_000_000


def _cases(tuned_rate: float) -> dict[str, Case]:
    tuned = Case(rate=tuned_rate)
    return {
        "a rate of 0.001, as in nanoGPT": Case(rate=1e-3),
        "a rate that was tuned alone": tuned,
        "two peers": replace(tuned, speeds=(1.0, 1.0)),
        "a lone peer": replace(tuned, speeds=(1.0,)),
        "a pretrained model": replace(tuned, is_pretrained=True, schedule="linear", steps=300),
        "a convolutional net with SGD": Case(network="convolutional", optimizer="sgd", rate=0.1, steps=300),
        "Adam without momentum": replace(tuned, optimizer="adamw without momentum"),
        "OneCycleLR, which sets the momentum": replace(tuned, schedule="one cycle"),
        "a constant rate with a late decay": replace(tuned, schedule="late decay"),
        "one of four loops declines": replace(tuned, declining=1),
        "two of four peers are ten times slower": replace(tuned, speeds=(1.0, 1.0, 0.1, 0.1)),
        "clusters with 8 times the charter's batch": replace(tuned, schedule="late decay", cluster_batches=8),
    }


def _keep(folder: Path, text: bytes) -> str:
    """Write a text to a file that is named by its digest, so that kept results belong to one text."""
    path = folder / f"{hashlib.sha256(text).hexdigest()}.txt"
    path.write_bytes(text)
    return str(path)


def _compare(pool: Pool, template: Training, name: str, case: Case) -> dict[str, Any]:
    """Return the losses of one case with each seed."""
    methods: tuple[Method, ...] = ("0.11", "default")
    jobs = [replace(template, name=name, case=case, method=method, seed=seed) for method in methods for seed in _SEEDS]
    losses: dict[str, list[float]] = {method: [] for method in methods}
    other_text_losses: dict[str, list[float]] = {method: [] for method in methods}
    for job, result in zip(jobs, pool.results(jobs), strict=True):
        other_text_loss, loss = result.scores
        losses[job.method].append(round(loss, 4))
        other_text_losses[job.method].append(round(other_text_loss, 4))

    print(f"{name}: {mean(losses['0.11']):.3f} with 0.11, and {mean(losses['default']):.3f} now", flush=True)
    return {"name": name, "case": case, "losses": losses, "other_text_losses": other_text_losses}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text", type=Path, metavar="FILE", help="ASCII text of 50 kB to 20 MB")
    parser.add_argument("--out", type=Path, metavar="DIR", help="a folder for momentum.json")
    options = parser.parse_args()
    if not (options.text.is_file() and _MIN_TEXT_BYTES <= options.text.stat().st_size <= _MAX_TEXT_BYTES):
        parser.error(f"{options.text} must be a file of 50 kB to 20 MB")
    make_out_folder(options.out)
    machine = fingerprint()

    folder = default_cache() / "momentum"
    folder.mkdir(parents=True, exist_ok=True)
    manual = b"".join(page.read_bytes() for page in sorted(_DOCS.glob("guides/*.md")))
    alone = Training(
        name="tuning alone",
        case=Case(speeds=(1.0,)),
        method="data-parallel",
        seed=_TUNING_SEED,
        text=_keep(folder, options.text.read_bytes()),
        other_text=_keep(folder, manual),
    )

    with Pool(print_progress, folder) as pool:
        trials = pool.results(replace(alone, case=replace(alone.case, rate=rate)) for rate in _RATES)
        loss_by_rate = {rate: trial.scores[-1] for rate, trial in zip(_RATES, trials, strict=True)}
        tuned_rate = min(loss_by_rate, key=loss_by_rate.__getitem__)
        comparisons = [_compare(pool, alone, name, case) for name, case in _cases(tuned_rate).items()]

    if options.out:
        setting = {"machine": machine, "command": "make lab NAME=momentum TEXT=FILE", "seeds": _SEEDS}
        save(options.out, "momentum", setting | {"tuning": list(loss_by_rate.items()), "comparisons": comparisons})


if __name__ == "__main__":
    main()
