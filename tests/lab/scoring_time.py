"""Measures the share of the built-in trainer's time that scoring takes, from its first score to its last.

The trainer's real loop, step and schedule run beside a thread that stands in for the node, on random tokens or on
Berlin's conversations of the consortium tutorial. No round makes the trainer wait, which is the least favourable case.
Times are CPU times, also for the schedule, so that other programs on the machine do not disturb the result.
"""

import argparse
import tempfile
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from itertools import count, islice
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from numpy.typing import NDArray
from transformers import AutoModelForCausalLM

from benchmarks.harness import fingerprint
from benchmarks.train.loops import stand_in_node, write_random_shard
from peers.data.shards.sampler import PackedSampler
from peers.machine.accelerator import cpu
from peers.machine.trainer_memory import AdapterLayout
from peers.models.lora.adapter import add_adapter, targets_in
from peers.models.lora.frozen import freeze
from peers.training.feed import Feed
from peers.training.frozen_weights import FrozenWeights
from peers.training.held_out import HeldOutText
from peers.training.inner_loop import run_inner_loop
from peers.training.state.inner_state import InnerState
from peers.training.step import InnerStep, StepOptions
from swarm.charter.manifest import Training
from swarm.charter.model import Adapter
from swarm.clock import process_cpu_s
from swarm.diloco.evaluation import Measurement
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.diloco.parameters import shared_parameters
from tests.lab.consortium import plain
from tests.lab.consortium.conversations import MEMBERS, fetch_conversations
from tests.lab.consortium.tutorial import MODEL
from tests.summary import write_summary

Tokens = NDArray[np.int64]
_HELD_OUT_SEQUENCES = 32


@dataclass(frozen=True)
class Case:
    model: str
    rounds: int
    inner_steps: int
    batch_size: int
    lora_rank: int = 0
    sequence_length: int = 64
    has_conversations: bool = False


CASES = (
    Case(MODEL, rounds=8, inner_steps=10, batch_size=1, lora_rank=16, sequence_length=256, has_conversations=True),
    Case(MODEL, rounds=8, inner_steps=10, batch_size=1, lora_rank=16),
    Case("EleutherAI/pythia-14m", rounds=8, inner_steps=10, batch_size=1),
    Case("EleutherAI/pythia-14m", rounds=36, inner_steps=10, batch_size=2),
)


def open_text(case: Case, vocabulary_size: int, folder: Path) -> tuple[Iterator[Tokens], Tokens]:
    """Return a case's batches, and its held-out sequences."""
    if not case.has_conversations:
        write_random_shard(folder / "shard", vocabulary_size=vocabulary_size)
        sampler = PackedSampler([folder / "shard"], case.batch_size, case.sequence_length, seed=0)
        return sampler.batches(), sampler.held_out()

    berlin = MEMBERS[0]
    pairs = fetch_conversations((berlin,))[berlin.name].train
    sequences = plain.packed_sequences(case.model, pairs, case.sequence_length)
    held_out_HL = np.stack(list(islice(sequences, _HELD_OUT_SEQUENCES)))
    batches = (np.stack(list(islice(sequences, case.batch_size))) for _ in count())
    return batches, held_out_HL


def measure(case: Case, folder: Path) -> dict[str, object]:
    model = AutoModelForCausalLM.from_pretrained(case.model, dtype=torch.float32)
    options = StepOptions()
    if case.lora_rank:  # as in a peer, whose frozen weights have 16 bits and whose logits are computed in pieces
        freeze(model)
        frozen = model.num_parameters()
        add_adapter(model, Adapter(rank=case.lora_rank, alpha=32, targets=targets_in(model), frozen_parameters=frozen))
        layout = AdapterLayout(form="bf16", precision="fp32", uses_checkpointing=False)
        options = StepOptions(frozen=FrozenWeights(model, layout, cpu()), boundary=model.config.eos_token_id)
    trained = {name: parameter for name, parameter in shared_parameters(model).items() if parameter.requires_grad}
    training = Training(
        inner_steps=case.inner_steps, batch_size=case.batch_size, sequence_length=case.sequence_length, waits=False
    )
    step = InnerStep(model, training, cpu(), options)
    batches, held_out_HL = open_text(case, model.config.vocab_size, folder)
    text = HeldOutText(held_out_HL, step)
    keeper = InnerState(folder, model, step.inner, digest="", pause_s=3600.0)
    scored_rounds: list[int] = []
    durations_s: list[float] = []

    with stand_in_node(trained, case.rounds) as (link, shared), Feed(batches, step.device) as feed:
        optimizer = SwarmOptimizer(model, step.inner, link, shared, training, named=trained)
        evaluations = optimizer._evaluations
        run = evaluations._run

        def timed_run(*arguments: Any) -> None:
            """This includes setting the trainer's own weights aside, and putting them back."""
            began_s = process_cpu_s()
            run(*arguments)
            durations_s.append(process_cpu_s() - began_s)

        def evaluate(model: Any) -> list[Measurement]:
            scored_rounds.append(optimizer.base_round)
            return [text.measure(model, name="text", dataset="", language="")]

        with patch.object(evaluations, "_run", timed_run), patch("swarm.diloco.evaluation.process_s", process_cpu_s):
            began_s = process_cpu_s()
            optimizer.add_evaluation(evaluate)
            run_inner_loop(optimizer, step, feed, link, keeper)
            evaluations.answer_stop(optimizer.base_round)
            total_s = process_cpu_s() - began_s

    return asdict(case) | {"scored_rounds": scored_rounds, "trainer_s": total_s, "scoring_s": sum(durations_s)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, required=True)
    options = parser.parse_args()
    machine = fingerprint()
    torch.set_num_threads(1)
    rows = []
    for case in CASES:
        with tempfile.TemporaryDirectory() as folder:
            rows.append(measure(case, Path(folder)))
        print(rows[-1], flush=True)
    write_summary(options.out, machine, "make lab NAME=scoring_time", {"rows": rows})


if __name__ == "__main__":
    main()
