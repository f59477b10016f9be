"""Compares the tutorial's held-out loss under today's rounds and under fixed ones, at equal tokens.

At the planned speed both have the same length (`quotes.py`), so this trains a CPU of half that speed, whose rounds are
extended. It runs DiLoCo in one process, with the charter's optimizers, schedule, fragments and codecs. Both trainings
get the same batches. The whole plans take hours on a CPU, so `SCALES` shrinks them unless `--whole` is given.

Shapes: T tokens of a text; B sequences of L tokens, plus the token to predict.
"""

import argparse
import math
import tempfile
from collections.abc import Sequence
from contextlib import chdir
from pathlib import Path
from statistics import mean
from typing import Any, NamedTuple

import numpy as np
import torch
from msgspec.structs import replace
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.harness import fingerprint, print_progress, to_json
from benchmarks.scaling.training import Batch, Trainers, wrap_as_replicas
from peers.models.loss import causal_loss
from peers.models.model import load_vector
from peers.models.scoring import evaluating
from peers.training.learning_rate import share_by_tokens
from swarm.chain.run import Run
from swarm.charter.manifest import Charter, RateDecay
from swarm.diloco.algorithm import DiLoCo, Replica
from tests.lab.quote import tutorial


class Scale(NamedTuple):
    """The factors by which a training is made smaller."""

    sequence_length: int = 1
    steps: int = 1
    round_steps: int = 1


SCALES = {tutorial.PYTHIA: Scale(sequence_length=8), tutorial.SMOLLM: Scale(steps=72, round_steps=5)}
SPEED_SHARE = 0.5
_SCORED_SEQUENCES = 24


def read_sequences(name: str, path: Path, length: int) -> Batch:
    """Return a text as sequences in a fixed random order."""
    tokens_T = np.array(AutoTokenizer.from_pretrained(name).encode(path.read_text(encoding="utf-8")), dtype=np.int64)
    count = len(tokens_T) // (length + 1)
    return np.random.default_rng(0).permutation(tokens_T[: count * (length + 1)].reshape(count, -1))


def score(model: Any, held_out_BL: Batch) -> float:
    """Return the loss in nats per token."""
    with evaluating(model):
        return mean(float(causal_loss(model, tokens_BL)) for tokens_BL in torch.from_numpy(held_out_BL).split(1))


def train(model: Any, charter: Charter, text_BL: Batch) -> int:
    """Train on exactly the planned tokens, leave the Shared Base in the model, and return the number of rounds."""
    training = charter.training
    step_tokens = training.batch_size * training.sequence_length
    planned_steps = charter.lr_decay.tokens // step_tokens
    trainers = Trainers(model, training, 1)
    steps = iter(range(planned_steps))

    def inner_step(round_number: int, _stepping: Sequence[Replica]) -> None:
        step = next(steps, None)
        if step is None:
            return  # the last rounds only average the remaining fragments
        rows = step * training.batch_size + np.arange(training.batch_size)
        share = share_by_tokens(training, charter.lr_decay, round_number, step * step_tokens)
        trainers.step([0], [text_BL[rows % len(text_BL)]], training.inner_lr * share)

    replicas = wrap_as_replicas(trainers, [1.0])
    base_N = replicas[0].weights()
    diloco = DiLoCo(run=Run(charter), base_N=base_N, replicas=replicas, inner_step=inner_step, delay_steps=1)
    rounds = math.ceil(planned_steps / training.round_steps) + training.fragments - 1
    for number in range(1, rounds + 1):
        diloco.round(number, replicas)
        print_progress(f"round {number} of {rounds}")
    diloco.outer_step()
    load_vector(model, base_N)
    return rounds


def scale_down(charter: Charter, round_tokens: float, scale: Scale) -> Charter:
    """Return the charter of a smaller training, given the tokens that a round of the whole one holds."""
    training = charter.training
    step_tokens = training.batch_size * training.sequence_length
    round_steps = round(round_tokens / step_tokens / scale.round_steps)
    steps = round(charter.lr_decay.tokens / step_tokens / scale.steps)
    length = training.sequence_length // scale.sequence_length
    training = replace(training, sequence_length=length, inner_steps=round_steps * training.fragments)
    return replace(charter, training=training, lr_decay=RateDecay(tokens=steps * training.batch_size * length))


def compare(name: str, scale: Scale) -> dict[str, Any]:
    """Found the tutorial's run in the current folder, and train it with both lengths of a round."""
    tutorial.prepare_text(name)
    charter = tutorial.found("run", name, "CPU").charter
    training = charter.training
    tokens_per_s = SPEED_SHARE * charter.weights.round_tokens / training.round_seconds
    length = training.sequence_length // scale.sequence_length
    text_BL = read_sequences(name, tutorial.TEXT, length)
    held_out_BL = read_sequences(name, tutorial.HELD_OUT, length)[:_SCORED_SEQUENCES]

    def load_model() -> Any:
        return AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)

    result: dict[str, Any] = {
        "model": name,
        "planned_tokens": charter.lr_decay.tokens,
        "scaled_down_by": scale._asdict(),
        "scored_tokens": len(held_out_BL) * length,
        "initial_loss": score(load_model(), held_out_BL),
    }
    for kind, round_s in (("fixed", training.round_seconds), ("extended", training.round_s_at(tokens_per_s))):
        scaled = scale_down(charter, round_s * tokens_per_s, scale)
        model = load_model()
        rounds = train(model, scaled, text_BL)
        result[kind] = {
            "round_s": round_s,
            "round_steps": scaled.training.round_steps,
            "rounds": rounds,
            "tokens": scaled.lr_decay.tokens,
            "loss": score(model, held_out_BL),
        }
        print_progress(f"{name}, {kind} rounds: {result[kind]}")
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--whole", action="store_true", help="train on the whole plans")
    is_whole = parser.parse_args().whole
    command = "python -m tests.lab.quote.loss" + (" --whole" if is_whole else "")
    machine = fingerprint()
    rows: list[dict[str, Any]] = []
    for name, scale in SCALES.items():
        with tempfile.TemporaryDirectory() as folder, chdir(folder):
            rows.append(compare(name, Scale() if is_whole else scale))
    print(to_json({"command": command, "machine": machine, "speed_share": SPEED_SHARE, "rows": rows}))


if __name__ == "__main__":
    main()
