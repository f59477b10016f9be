"""Compares ways to merge the members' LoRA adapters by the held-out loss that they reach: `make lab NAME=factors`.

Three members with three languages adapt pythia-14m. Each row of the result differs in how their adapters become one.
All rows of a seed begin with the same adapter, and each member makes the same number of steps.
"""

import argparse
from collections.abc import Iterator
from pathlib import Path

from msgspec.structs import replace
from transformers import AutoTokenizer

from benchmarks.harness import fingerprint, print_progress, to_json
from peers.founding.hyperparameters import peak_learning_rate, usual_decay, usual_optimizer_settings
from peers.models.locate import resolve
from peers.models.lora.options import Lora
from swarm.charter.manifest import Nesterov, Training
from swarm.charter.model import Adapter, Model
from tests.lab.consortium.conversations import Pair, fetch_conversations
from tests.lab.factors.training import Example, Plan, adapted_model, score, train

MODEL = "EleutherAI/pythia-14m"
RANK = 16
STEPS = 100
BATCH = 4
HELD_OUT = 100
MEAN = Nesterov(lr=1.0, momentum=0.0)


def plan(rate: float, inner_steps: int = 10, steps: int = STEPS, batch: int = BATCH, **more: object) -> Plan:
    """Return a training plan with the warm-up and the decay that `charter new --rounds` writes."""
    rounds = steps // inner_steps
    recipe = replace(usual_optimizer_settings("diloco", "adamw", inner_steps, rounds), warmup_steps=steps // 10)
    training = Training(inner_steps=inner_steps, batch_size=batch, inner_lr=rate, recipe=recipe)
    return Plan(training=training, decay=usual_decay(rounds), rounds=rounds, **{"outer": MEAN} | more)


def rows(rate: float) -> Iterator[tuple[str, bool, Plan]]:
    """Yield each row's name, whether its text is pooled, and its plan."""
    yield "mean of factors", False, plan(rate)
    yield "mean of factors, outer rate 1.4", False, plan(rate, outer=Nesterov(lr=1.4, momentum=0.0))
    yield "mean of factors, outer momentum 0.5", False, plan(rate, outer=Nesterov(lr=1.0, momentum=0.5))
    yield "exact mean of products", False, plan(rate, merge="exact")
    yield "mean of products, cut to the rank by SVD", False, plan(rate, merge="svd")
    yield "A frozen", False, plan(rate, merge="frozen_a")
    yield "A frozen, three times the rate", False, plan(3 * rate, merge="frozen_a")
    yield "mean of factors, 50 inner steps", False, plan(rate, inner_steps=50)
    yield "exact mean of products, 50 inner steps", False, plan(rate, inner_steps=50, merge="exact")
    yield "pooled text, three times the batch", True, plan(rate, batch=3 * BATCH)
    yield "pooled text, three times the batch, half the rate", True, plan(rate / 2, batch=3 * BATCH)
    yield "pooled text, three times the steps, a third of the rate", True, plan(rate / 3, steps=3 * STEPS)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=2)
    parser.add_argument("--out", type=Path, help="a JSON file for the result")
    options = parser.parse_args()
    machine = fingerprint()
    folder = resolve(MODEL).folder
    tokenizer = AutoTokenizer.from_pretrained(folder)

    def example(pair: Pair) -> Example:
        question, answer = tokenizer([f"{pair.question}\n", pair.answer]).input_ids
        return [*question, *answer, tokenizer.eos_token_id], len(question)

    members = fetch_conversations().values()
    texts = [[example(pair) for pair in member.train] for member in members]
    held_out = [example(pair) for member in members for pair in member.held_out[:HELD_OUT]]
    first = adapted_model(folder, Lora(RANK))
    adapter = Adapter(rank=RANK, frozen_parameters=first.num_parameters())
    rate = peak_learning_rate(Model(parameters=0, schema_digest="", state_digest="", adapter=adapter))
    before = score(first, held_out)
    results = []
    for name, is_pooled, planned in rows(rate):
        losses = []
        errors = []
        for seed in range(options.seeds):
            model = adapted_model(folder, Lora(RANK, seed=seed))
            pooled = [pair for text in texts for pair in text[: min(map(len, texts))]]  # equal shares, as in the swarm
            errors.append(train(model, [pooled] if is_pooled else texts, planned, seed))
            losses.append(score(model, held_out))
            print_progress(
                f"{name}, seed {seed}: {before:.3f} to {losses[-1]:.3f}, error of the factors {errors[-1]:.1%}"
            )
        results.append({"name": name, "is_pooled": is_pooled, "losses": losses, "errors": errors})
    if options.out:
        sizes = {"model": MODEL, "rank": RANK, "steps": STEPS, "batch": BATCH, "rate": rate, "held_out": len(held_out)}
        document = {"machine": machine, "command": "python -m tests.lab.factors", **sizes, "before": before}
        options.out.write_text(to_json(document | {"results": results}) + "\n")


if __name__ == "__main__":
    main()
