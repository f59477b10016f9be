"""The t statistics of audits, by the built-in trainer's own steps and passes: `python -m tests.lab.audit_power`.

Three honest peers read German, Russian and Chinese fortunes. A fourth claims German text, and copies the first one's
update. The auditor has the next base. Needs `apt-get` and the Hugging Face hub.

Shape letters: N elements of the model, T tokens, S sequences of L tokens.
"""

import argparse
import json
import tempfile
from collections import deque
from pathlib import Path
from typing import Any

import numpy as np
import torch
from msgspec.structs import replace
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.harness import commit, fingerprint
from benchmarks.home.charters import draft
from peers.machine.device import probe
from peers.models.model import load_vector
from peers.training.auditing import Auditing
from peers.training.step import InnerStep, model_for
from swarm.chain.run import Run
from swarm.charter.manifest import Recipe, Reduce, Training
from swarm.net import wire
from swarm.node.audits.evidence import SEQUENCES, t_statistics
from swarm.node.audits.trainer_side import Audit, AuditFiles, places_of
from swarm.vector.flatten import gather, named_parameters
from tests.lab.languages.updates import MODEL, fortunes
from tests.processes import papers
from tests.summary import write_summary

_LENGTH, _BATCH, _READ = 32, 16, (32, 128, 512)


def measure(model: Any, texts: list[np.ndarray], training: Training, first_steps: int) -> list[list[float]]:
    """Two audits, each of four random chunks, which are a quarter of the model."""
    random, size = np.random.default_rng(0), model.num_parameters()
    run = Run(replace(draft(size), training=training, reduce=Reduce(codec="int2", chunk_elements=size // 2048 * 128)))
    step = InnerStep(model, training, probe())

    def drawn(text_T: np.ndarray, count: int) -> np.ndarray:
        return text_T[random.integers(len(text_T) - _LENGTH, size=(count, 1)) + np.arange(_LENGTH + 1)]

    def after(tokens_SL: np.ndarray) -> np.ndarray:
        for batch_BL in torch.from_numpy(tokens_SL).split(_BATCH):
            step(batch_BL)
        gather(named_parameters(model), weights_N := np.empty(size, np.float32))
        return weights_N

    base_N, read, updates = after(drawn(np.concatenate(texts), first_steps * _BATCH)), [*map(drawn, texts, _READ)], []
    for tokens_SL in read:
        load_vector(model, base_N)
        updates.append(base_N - after(tokens_SL))
    load_vector(model, base_N - np.mean(updates, axis=0))
    peers, found = [*zip(texts, read, strict=True), (texts[0], drawn(texts[0], SEQUENCES))], []
    for chunks in random.permutation(16)[:8].reshape(2, 4).tolist():
        rows = [row for text, own in peers for row in (*drawn(text, SEQUENCES), *random.permutation(own)[:SEQUENCES])]
        parts = [tuple(bytes(run.codec.encode(each[at])) for at in places_of(run, 1, chunks)) for each in updates]
        with tempfile.TemporaryDirectory() as folder:
            auditing = Auditing(run, step, files := AuditFiles(Path(folder)), deque())
            sequences = [row.astype("<u2").tobytes() for row in rows]
            files.give(Audit(wire.OpenAudit(1, 1, tuple(chunks), 4, len(rows)), [*parts, parts[0]], sequences))
            while not files.cosines().id:
                auditing.advance()
            found.append(np.round(t_statistics(np.array(files.cosines().rows), [2 * SEQUENCES] * 4), 1).tolist())
        print(f"{size:,} parameters, chunks {chunks}: {found[-1]}", flush=True)
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cache", type=Path, default=Path(tempfile.gettempdir(), "languages"), help="keeps the text")
    parser.add_argument("--out", type=Path, help="a JSON file for the result")
    given = parser.parse_args()
    given.cache.mkdir(parents=True, exist_ok=True)
    machine, _ = fingerprint(), commit()  # the code may change meanwhile
    torch.manual_seed(0)
    texts = ["\n".join(fortunes(language, given.cache.resolve())[:4000]) for language in ("de", "ru", "zh")]
    adam = Training(batch_size=_BATCH, sequence_length=_LENGTH, inner_lr=1e-4)
    muon = replace(adam, inner_lr=2e-3, recipe=Recipe(optimizer="muon", muon_momentum=0.8))
    small = model_for(json.dumps(papers.MODEL | {"hidden_size": 128, "intermediate_size": 512, "num_hidden_layers": 2}))
    pretrained, tokenizer = AutoModelForCausalLM.from_pretrained(MODEL).float(), AutoTokenizer.from_pretrained(MODEL)
    found = {
        "Llama from scratch, Muon": measure(small, [np.array(list(text.encode())) for text in texts], muon, 100),
        f"{MODEL}, AdamW": measure(pretrained, [np.array(tokenizer.encode(text)) for text in texts], adam, 10),
    }
    figures = {"peers": [*(f"{count} sequences" for count in _READ), "a copy"], "t": found}
    write_summary(given.out, machine, "python -m tests.lab.audit_power", figures)


if __name__ == "__main__":
    main()
