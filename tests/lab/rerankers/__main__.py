"""Three sites tune a reranker alone, together and on pooled data: `make lab NAME=rerankers`.

Every model is scored on every site's test queries. The working folder keeps each finished step, so an interrupted study
continues where it was. Delete that folder to measure anew.
"""

import argparse
import json
import shutil
from collections.abc import Callable
from contextlib import chdir
from functools import partial
from pathlib import Path

import torch
from huggingface_hub import snapshot_download
from safetensors.torch import load_file

from benchmarks.harness import current_commit, fingerprint, print_progress, to_json
from tests.lab.rerankers import settings
from tests.lab.rerankers.baselines import train_baseline
from tests.lab.rerankers.comparison import METRICS, Scores, summarise
from tests.lab.rerankers.consortium import train_together
from tests.lab.rerankers.example import reranker
from tests.lab.rerankers.scoring import score_model
from tests.lab.rerankers.sites import CANDIDATES, PACKAGES_FILE, SITES, SPLIT_QUERIES, write_sites

TRAININGS: dict[str, Callable[[Path], dict]] = {
    **{f"local-{site}": partial(train_baseline, [site]) for site in SITES},
    "pooled": partial(train_baseline, SITES),
    "shared": partial(train_together, shares_head=True),
    "heads": partial(train_together, shares_head=False),
}
"""The function that fills each folder."""
ADAPTERS: dict[str, Path | None] = {
    "pretrained": None,
    **{f"local ({site})": Path(f"local-{site}") for site in SITES},
    "shared": Path("shared/models", SITES[0]),
    **{f"shared with local head ({site})": Path("heads/models", site) for site in SITES},
    "pooled": Path("pooled"),
}


def train_once(name: str) -> dict:
    """Do one of the trainings unless it has finished before, and return its record."""
    folder = Path(name)
    record = folder / "training.json"
    if not record.exists():
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
        record.write_text(json.dumps({"commit": current_commit(), **TRAININGS[name](folder)}))
    return json.loads(record.read_text())


def score_all() -> Scores:
    scores = {}
    for model, adapter in ADAPTERS.items():
        # Scores lie beside their model, so that they disappear when it is trained again.
        record = (adapter or settings.PRETRAINED_FOLDER) / "scores.json"
        if not record.exists():
            print_progress(f"scoring {model}")
            record.write_text(json.dumps(score_model(adapter)))
        scores[model] = json.loads(record.read_text())
    return scores


def differing_tensors(run: str) -> set[str]:
    """Return the names of the tensors in which the sites' models of a run differ."""
    first, *others = [load_file(Path(run, "models", site, "adapter_model.safetensors")) for site in SITES]
    return {name for name, tensor in first.items() for other in others if not tensor.equal(other[name])}


def run_study() -> dict:
    trainings = {name: train_once(name) for name in TRAININGS}
    assert not differing_tensors("shared")
    assert {name.split(".")[-2] for name in differing_tensors("heads")} == {reranker.HEAD}

    scores = score_all()
    return {
        "model": settings.MODEL,
        "packages": json.loads((settings.DATA_FOLDER / PACKAGES_FILE).read_text()),
        "queries": SPLIT_QUERIES,
        "candidates": CANDIDATES,
        "max_tokens": reranker.MAX_TOKENS,
        "rank": reranker.RANK,
        "rounds": settings.ROUNDS,
        "inner_steps": settings.INNER_STEPS,
        "batch_size": settings.BATCH_SIZE,
        "rate": settings.RATE,
        "trainings": trainings,
        **{metric: summarise(scores, metric) for metric in METRICS},
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--work", type=Path, default=Path("out/rerankers"), help="the working folder")
    parser.add_argument("--only", nargs="+", choices=TRAININGS, help="do these trainings, and score nothing")
    parser.add_argument("--out", type=Path, help="a JSON file for the result, which is printed otherwise")
    options = parser.parse_args()
    torch.set_num_threads(1)
    machine = fingerprint()

    options.work.mkdir(parents=True, exist_ok=True)
    with chdir(options.work):
        files = ["config.json", "tokenizer*.json", "model.safetensors"]
        snapshot_download(settings.MODEL, allow_patterns=files, local_dir=settings.PRETRAINED_FOLDER)
        if not (settings.DATA_FOLDER / PACKAGES_FILE).exists():
            write_sites(settings.DATA_FOLDER)
        if options.only:
            for name in options.only:
                train_once(name)
            return
        result = to_json({"machine": machine, "command": "python -m tests.lab.rerankers", **run_study()})

    if options.out:
        options.out.write_text(result + "\n")
    else:
        print(result)


if __name__ == "__main__":
    main()
