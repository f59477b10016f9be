"""Checks the limits on the length of owners' means with real updates: `make lab NAME=lengths`.

Two tiny transformers learn fortunes from scratch, in the scenario of `tests/simulated/update_lengths.py`: one with
pythia's vocabulary under today's rules, and one with bytes under the older check by inner products. Peers read German
or Russian, and the one with rare tokens Chinese. Fails if an honest run loses an attempt or a mean, or if a negated,
noisy or halved mean would pass that check. Needs `apt-get`, the Hugging Face hub and 4 GB of memory.

Shape letters: N elements of the model, T tokens.
"""

import argparse
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from benchmarks.harness import current_commit, fingerprint, to_json
from benchmarks.memory_network import run_virtual
from benchmarks.shared_work import memoised
from peers.founding.presets import FROM_SCRATCH_OUTER
from peers.models.model import load_vector
from swarm.charter.manifest import Charter, Mean
from swarm.vector.flatten import gather, named_parameters
from swarm.vector.grid import Vector
from tests.governing import change_charter
from tests.lab.languages.updates import MODEL, fortunes
from tests.simulated.update_lengths import RARE_TOKENS_PEER, STEP_TOKENS, EventfulRun, Fleet, Phase, spoilt_copies
from tests.summary import write_summary

_SIZES = {"intermediate_size": 512, "num_hidden_layers": 2, "num_attention_heads": 2}
_WARMUP_STEPS = 500
_CROWD = 50
_TEXTS = 2000
_MUST_FAIL = "negated", "noise", "halved"


class Transformer:
    """One model for all peers, and an AdamW for each."""

    def __init__(self, cache: Path, sizes: dict[str, int]) -> None:
        torch.manual_seed(0)
        self._model = AutoModelForCausalLM.from_config(
            AutoConfig.from_pretrained(MODEL, **_SIZES, **sizes), dtype=torch.float32
        )
        self._named = named_parameters(self._model)
        self.base_N = np.empty(self._model.num_parameters(), np.float32)
        gather(self._named, self.base_N)
        tokenizer = AutoTokenizer.from_pretrained(MODEL)
        texts = ("\n".join(fortunes(language, cache)[:_TEXTS]) for language in ("de", "ru", "zh"))
        encode = str.encode if "vocab_size" in sizes else tokenizer.encode
        self._texts = [torch.tensor(list(encode(text))) for text in texts]
        self._inners: dict[int, torch.optim.AdamW] = {}
        self.losses: list[float] = []

    def train(self, number: int, weights_N: Vector, rates: Sequence[float]) -> None:
        if number not in self._inners:
            parameters = self._model.parameters()
            self._inners[number] = torch.optim.AdamW(parameters, betas=(0.9, 0.95), weight_decay=0.1, fused=True)
        inner = self._inners[number]
        text_T = self._texts[2 if number == RARE_TOKENS_PEER else number % 2]
        load_vector(self._model, weights_N)
        for rate in rates:
            start = int(torch.randint(len(text_T) - STEP_TOKENS, ()))
            tokens_1T = text_T[None, start : start + STEP_TOKENS]
            loss = self._model(tokens_1T, labels=tokens_1T).loss
            loss.backward()
            torch.nn.utils.clip_grad_norm_(self._model.parameters(), 1.0)
            inner.param_groups[0]["lr"] = rate
            inner.step()
            inner.zero_grad()
            self.losses.append(loss.item())
        gather(self._named, weights_N)


def with_inner_products(charter: Charter) -> Charter:
    """Return the charter with the check that earlier releases made instead of verifying means."""
    return change_charter(charter, reduce={"verified": False}, aggregation=Mean(guarded=True, checked=True))


def measure(learner: Transformer, chunk_elements: int, edit_charter: Callable[[Charter], Charter]) -> dict[str, Any]:
    async def play() -> list[Phase]:
        fleet = Fleet(learner, chunk_elements, _WARMUP_STEPS, outer=FROM_SCRATCH_OUTER, edit_charter=edit_charter)
        return await EventfulRun(fleet, _CROWD, lambda phase: print(phase, flush=True)).play()

    with memoised(), spoilt_copies() as verdicts_by_fault:
        phases = run_virtual(play())
    return {
        "parameters": learner.base_N.size,
        "steps": len(learner.losses),
        "first_and_last_loss": [round(float(np.mean(part)), 2) for part in (learner.losses[:8], learner.losses[-50:])],
        "phases": phases,
        "faults": {
            name: {"means": len(rows), "refused": sum(row[1] for row in rows), "range": [min(rows)[0], max(rows)[0]]}
            for name, rows in verdicts_by_fault.items()
            if rows
        },
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cache", type=Path, default=Path(tempfile.gettempdir(), "languages"), help="keeps the text")
    parser.add_argument("--out", type=Path, help="a JSON file for the result")
    options = parser.parse_args()
    options.cache.mkdir(parents=True, exist_ok=True)
    machine = fingerprint()
    current_commit()  # remembers the commit now, because the code may change during the run
    cache = options.cache.resolve()
    checked = measure(Transformer(cache, {"hidden_size": 128, "vocab_size": 256}), 4096, with_inner_products)
    verified = measure(Transformer(cache, {"hidden_size": 16}), 16_384, lambda charter: charter)
    models = [verified, checked]
    write_summary(options.out, machine, "python -m tests.lab.lengths", {"models": models})
    print(to_json({"faults": checked["faults"]}))
    faults = [checked["faults"][name] for name in _MUST_FAIL]
    is_hindered = any(phase.refused or phase.failed_attempts for model in models for phase in model["phases"])
    return int(is_hindered or any(fault["refused"] < fault["means"] for fault in faults))


if __name__ == "__main__":
    sys.exit(main())
