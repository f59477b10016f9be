"""The held-out loss of pythia-14m's adapter without privacy, and at epsilon 8, 3 and 1: `make lab NAME=privacy`.

Exits with 1 if an epsilon is above its budget, or more than a hundredth from that of dp-accounting. Needs `apt-get` and
the Hugging Face hub.
"""

import argparse
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np
from dp_accounting import GaussianDpEvent, PoissonSampledDpEvent, SelfComposedDpEvent
from dp_accounting.pld import PLDAccountant
from dp_accounting.rdp import RdpAccountant
from huggingface_hub import snapshot_download
from msgspec.structs import replace

from benchmarks.harness import current_commit, fingerprint
from peers.data.gather import DataFile
from peers.founding.options import RunOptions
from peers.founding.pacing import usual_outer
from peers.models.lora.frozen import load_adapted
from peers.models.model import vector_parameters
from peers.privacy.examples import ExampleReader, Examples
from swarm.charter import files
from swarm.identity.key import Identity
from swarm.sovereignty.privacy import Spent
from swarm.vector.flatten import gather
from tests.lab.consortium.conversations import MEMBERS, Member, Pair, fetch_conversations, write_rows
from tests.lab.privacy.study import Study
from tests.processes.commands import run_json
from tests.summary import write_summary
from tests.unit.peers.models.chat_tokenizers import add_chat_template

MODEL = "EleutherAI/pythia-14m"
RANK = 8
LENGTH = 128
HELD_OUT = 100
EPSILONS = (8.0, 3.0, 1.0)


def found_run(folder: Path, options: argparse.Namespace) -> Path:
    """Writes the charter of a run of secure sums. Returns the folder of its model."""
    model = Path(snapshot_download(MODEL, allow_patterns=["*.json", "*.safetensors"], local_dir=folder / "model"))
    argv: list[object] = ["--name", "privacy", "--adopt", add_chat_template(model), "--lora", RANK]
    argv += ["--aggregation", "secure_sum", "--mask-across-regions", "--genesis", Identity.generate().peer_id]
    argv += ["--rounds", options.rounds, "--inner-steps", options.inner_steps]
    argv += ["--batch-size", options.batch_size, "--sequence-length", LENGTH]
    for member in MEMBERS:
        argv += [f"--region={member.name}={member.country}", f"--member={member.name}={Identity.generate().peer_id}"]
    run_json("charter", "new", folder / "charter.toml", *argv)
    return model


def read_examples(model: Path, member: Member, pairs: list[Pair]) -> Examples:
    with tempfile.TemporaryDirectory() as folder:
        write_rows(Path(folder), member, pairs)
        data_files = [DataFile(path=os.fsencode(path)) for path in Path(folder).iterdir()]
        return ExampleReader(sequence_length=LENGTH, tokenizer=model).read(data_files, "conversation")


def compare_epsilons(spent: Spent, rate: float) -> dict[str, float]:
    """A receipt's epsilon, and those of dp-accounting. Its PLD analysis is tighter than any by RDP."""
    steps = SelfComposedDpEvent(PoissonSampledDpEvent(rate, GaussianDpEvent(spent.noise_multiplier)), spent.steps)
    theirs = {"rdp": RdpAccountant(), "pld": PLDAccountant(value_discretization_interval=1e-3)}
    their_epsilons = {
        f"dp_accounting_{name}": accountant.compose(steps).get_epsilon(spent.delta)
        for name, accountant in theirs.items()
    }
    return {name: round(float(value), 4) for name, value in {"epsilon": spent.epsilon, **their_epsilons}.items()}


def measure(folder: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Tune the adapter without privacy and at each of `EPSILONS`, and return the held-out losses."""
    texts = fetch_conversations()
    frozen = found_run(folder, options)
    charter = files.read(folder / "charter.toml").charter
    model = load_adapted(frozen, charter.model.adapter).train()
    first_N = np.empty(charter.model.parameters, np.float32)
    gather(vector_parameters(model), first_N)
    members = [read_examples(frozen, member, texts[member.name].train[: options.most]) for member in MEMBERS]
    held_out = [
        read_examples(frozen, member, texts[member.name].held_out[: min(options.most, HELD_OUT)]) for member in MEMBERS
    ]
    usual = charter.outer
    private = usual_outer(charter, RunOptions(epsilon=EPSILONS[0]), waits=True)
    study = Study(charter, options.rounds, model, first_N, members)
    rows = [{"name": "before"} | study.loss(first_N, held_out)]
    trials = [(None, usual), *((epsilon, private) for epsilon in EPSILONS), (EPSILONS[0], usual)]
    for epsilon, outer in trials:
        print(rows[-1], flush=True)
        study = Study(replace(charter, outer=outer), options.rounds, model, first_N, members)
        tuned = study.without_privacy() if epsilon is None else study.privately(study.budget(epsilon))
        name = "without privacy" if epsilon is None else f"epsilon {epsilon:g}"
        row: dict[str, Any] = {"name": name, "outer_lr": outer.lr}
        if tuned.spent:
            terms = tuned.spent[0]
            row |= {"budget": epsilon, "noise_multiplier": terms.noise_multiplier, "max_grad_norm": terms.max_grad_norm}
            row |= {
                "accountant": terms.accountant,
                "spent": list(map(compare_epsilons, tuned.spent, study.rates, strict=False)),
            }
        rows.append(row | study.loss(tuned.base_N, held_out) | {"errors_of_secure_means": tuned.errors})
    print(rows[-1])
    return {
        "model": MODEL,
        "rank": RANK,
        "parameters": charter.model.parameters,
        "unit": "conversation",
        "delta": charter.privacy.delta,
        "records": {member.name: len(examples) for member, examples in zip(MEMBERS, members, strict=True)},
        "held_out": sum(map(len, held_out)),
        "batch_size": options.batch_size,
        "sample_rates": study.rates,
        "rounds": options.rounds,
        "steps": study.steps,
        "inner_lr": charter.training.inner_lr,
        "cpu_s": round(time.process_time()),
        "rows": rows,
    }


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.privacy", description=__doc__)
    parser.add_argument("--out", type=Path, help="a JSON file for the result")
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--inner-steps", type=int, default=6)
    parser.add_argument("--batch-size", type=int, default=24, help="conversations that a step draws")
    parser.add_argument("--most", type=int, default=sys.maxsize, help="conversations of a member")
    options = parser.parse_args()
    machine = fingerprint()
    current_commit()  # that of the start
    with tempfile.TemporaryDirectory() as folder:
        result = measure(Path(folder), options)
    write_summary(options.out, machine, "make lab NAME=privacy", result)
    spent = [(row["budget"], epsilons) for row in result["rows"] for epsilons in row.get("spent", ())]
    are_right = [
        epsilons["epsilon"] <= budget and abs(epsilons["epsilon"] / epsilons["dp_accounting_rdp"] - 1) <= 0.01
        for budget, epsilons in spent
    ]
    return int(not all(are_right))


if __name__ == "__main__":
    sys.exit(main())
