"""Measures the share of the built-in trainer's time that scoring takes, from its first score to its last.

The trainer's real loop, step and schedule run on random tokens, beside a thread that stands in for the node. No round
makes the trainer wait, which is the least favourable case. Times are CPU times, also for the schedule, so that other
programs on the machine do not disturb the result.
"""

import argparse
import tempfile
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from transformers import AutoModelForCausalLM

from benchmarks.harness import fingerprint
from benchmarks.train.loops import stand_in_node, write_random_shard
from peers.data.shards.sampler import PackedSampler
from peers.machine.accelerator import cpu
from peers.models.lora.adapter import add_adapter, targets_in
from peers.training.feed import Feed
from peers.training.held_out import HeldOutText
from peers.training.inner_loop import run_inner_loop
from peers.training.state.inner_state import InnerState
from peers.training.step import InnerStep
from swarm.charter.manifest import Training
from swarm.charter.model import Adapter
from swarm.clock import process_cpu_s
from swarm.diloco.evaluation import Measurement
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.diloco.parameters import shared_parameters
from tests.summary import write_summary

SEQUENCE_LENGTH = 64


@dataclass(frozen=True)
class Case:
    model: str
    rounds: int
    inner_steps: int
    batch_size: int
    lora_rank: int = 0


CASES = (
    Case("HuggingFaceTB/SmolLM2-135M-Instruct", rounds=8, inner_steps=10, batch_size=1, lora_rank=16),  # the tutorial
    Case("EleutherAI/pythia-14m", rounds=8, inner_steps=10, batch_size=1),
    Case("EleutherAI/pythia-14m", rounds=36, inner_steps=10, batch_size=2),
)


def measure(case: Case, folder: Path) -> dict[str, object]:
    model = AutoModelForCausalLM.from_pretrained(case.model, dtype=torch.float32)
    if case.lora_rank:
        frozen = model.num_parameters()
        add_adapter(model, Adapter(rank=case.lora_rank, alpha=32, targets=targets_in(model), frozen_parameters=frozen))
    trained = {name: parameter for name, parameter in shared_parameters(model).items() if parameter.requires_grad}
    training = Training(
        inner_steps=case.inner_steps, batch_size=case.batch_size, sequence_length=SEQUENCE_LENGTH, waits=False
    )
    step = InnerStep(model, training, cpu())
    write_random_shard(folder / "shard", vocabulary_size=model.config.vocab_size)
    sampler = PackedSampler([folder / "shard"], case.batch_size, SEQUENCE_LENGTH, seed=0)
    text = HeldOutText(sampler.held_out(), step)
    keeper = InnerState(folder, model, step.inner, digest="", pause_s=3600.0)
    scored_rounds: list[int] = []
    durations_s: list[float] = []

    with stand_in_node(trained, case.rounds) as (link, shared), Feed(sampler.batches(), step.device) as feed:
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
    summary = {"sequence_length": SEQUENCE_LENGTH, "rows": rows}
    write_summary(options.out, machine, "make lab NAME=scoring_time", summary)


if __name__ == "__main__":
    main()
