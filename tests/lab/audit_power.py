"""Measures how well spot checks tell honest peers from one that copies an update: `make lab NAME=spot_checks`.

A spot check yields a t statistic for each peer, computed here with the built-in trainer's own steps and passes. Three
honest peers read Chinese, Russian and German fortunes. A fourth claims Chinese text, and copies the first one's update.
The checker has the next round's base. Needs `apt-get` and the Hugging Face hub.

Shape letters: N elements of the model, T tokens, S sequences of L tokens.
"""

import argparse
import json
import tempfile
from collections import deque
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
import torch
from msgspec.structs import replace
from tokenizers import ByteLevelBPETokenizer
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.harness import current_commit, fingerprint
from benchmarks.home.charters import draft
from peers.machine.device import probe
from peers.models.model import load_vector
from peers.training.spot_checks import SpotChecker
from peers.training.step import InnerStep, model_for
from swarm.chain.run import Run
from swarm.charter.manifest import Recipe, Reduce, Training
from swarm.net import wire
from swarm.node.spot_checks.trainer_side import SpotCheck, SpotCheckFiles, chunk_slices, max_sampled_chunks
from swarm.node.spot_checks.verdicts import SEQUENCES, t_statistics
from swarm.vector.flatten import gather, named_parameters
from tests.lab.languages.updates import MODEL, fortunes
from tests.processes import credentials
from tests.summary import write_summary

_LENGTH = 32
_BATCH = 32
_VOCABULARY = 2048


def measure(
    model: Any, texts: list[list[int]], training: Training, first_steps: int, counts: tuple[int, ...]
) -> dict[str, Any]:
    """Make one spot check of as many chunks as a checker samples. The peers have read `counts` sequences."""
    random = np.random.default_rng(0)
    size = model.num_parameters()
    run = Run(replace(draft(size), training=training, reduce=Reduce(codec="int2")))
    step = InnerStep(model, training, probe())

    def draw_sequences(text_T: list[int], count: int) -> np.ndarray:
        starts_S = random.choice(len(text_T) // _LENGTH - 1, (count, 1), replace=False) * _LENGTH
        return np.array(text_T)[starts_S + np.arange(_LENGTH + 1)]

    def train_on(tokens_SL: np.ndarray) -> np.ndarray:
        for batch_BL in torch.from_numpy(tokens_SL).split(_BATCH):
            step(batch_BL)
        weights_N = np.empty(size, np.float32)
        gather(named_parameters(model), weights_N)
        return weights_N

    base_N = train_on(draw_sequences([*chain(*texts)], first_steps * _BATCH))
    read = [*map(draw_sequences, texts, counts, strict=True)]
    updates = []
    for tokens_SL in read:
        load_vector(model, base_N)
        updates.append(base_N - train_on(tokens_SL))
    load_vector(model, base_N - np.mean(updates, axis=0))
    peers = [*zip(texts, read, strict=True), (texts[0], draw_sequences(texts[0], SEQUENCES))]
    chunks = sorted(random.permutation(run.grid.chunks)[: max_sampled_chunks(run)].tolist())
    rows = []
    for text, trained_SL in peers:
        # First sequences that the peer may not have read, and then as many that it has trained on.
        rows.extend(draw_sequences(text, SEQUENCES))
        rows.extend(random.permutation(trained_SL)[:SEQUENCES])
    parts = [
        tuple(bytes(run.codec.encode(update_N[at])) for at in chunk_slices(run, 1, chunks)) for update_N in updates
    ]
    with tempfile.TemporaryDirectory() as folder:
        files = SpotCheckFiles(Path(folder))
        checker = SpotChecker(run, step, files, deque())
        order = random.permutation(len(rows))
        sequences = [rows[row].astype("<u2").tobytes() for row in order]
        files.give(SpotCheck(wire.OpenAudit(1, 1, tuple(chunks), 4, len(rows)), [*parts, parts[0]], sequences))
        while not files.cosines().id:
            checker.advance()
        *honest, copy = t_statistics(np.array(files.cosines().rows)[np.argsort(order)], [2 * SEQUENCES] * 4)
    figures = {
        "parameters": size,
        "sequences": counts,
        "t": [round(t, 1) for t in honest],
        "t_of_a_copy": round(copy, 1),
    }
    print(figures, flush=True)
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cache", type=Path, default=Path(tempfile.gettempdir(), "languages"), help="keeps the text")
    parser.add_argument("--out", type=Path, help="a JSON file for the result")
    options = parser.parse_args()
    options.cache.mkdir(parents=True, exist_ok=True)
    machine = fingerprint()
    current_commit()  # remembers the commit now, because the code may change during the run
    torch.manual_seed(0)
    texts = ["\n".join(fortunes(language, options.cache.resolve())) for language in ("zh", "ru", "de")]
    adam = Training(batch_size=_BATCH, sequence_length=_LENGTH, inner_lr=1e-4)
    muon = replace(adam, inner_lr=2e-3, recipe=Recipe(optimizer="muon", muon_momentum=0.8))
    own = ByteLevelBPETokenizer()
    own.train_from_iterator([text[:300_000] for text in texts], _VOCABULARY, show_progress=False)
    tokens = [own.encode(text).ids for text in texts]
    rows = []
    for width in (128, 256):
        shape = {
            "vocab_size": _VOCABULARY,
            "hidden_size": width,
            "intermediate_size": 4 * width,
            "num_hidden_layers": 2,
        }
        model = model_for(json.dumps(credentials.TINY_MODEL | shape))
        rows.append({"model": "Llama from scratch, Muon", **measure(model, tokens, muon, 60, (128, 1024, 4096))})
    model = AutoModelForCausalLM.from_pretrained(MODEL).float()
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    tokens = [tokenizer.encode(text[:1_000_000]) for text in texts]
    rows.append({"model": f"{MODEL}, AdamW", **measure(model, tokens, adam, 5, (32, 128, 512))})
    write_summary(options.out, machine, "python -m tests.lab.audit_power", {"rows": rows})


if __name__ == "__main__":
    main()
