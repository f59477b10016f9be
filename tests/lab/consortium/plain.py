"""The competitors and the judge: plain peft and transformers, with masks of their own.

Only the schedule of the rate and the packing rule are Tapestry's, so that both are the swarm's.
"""

import random
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from peft import LoraConfig, get_peft_model
from torch import Tensor
from transformers import AutoModelForCausalLM, AutoTokenizer
from transformers.utils import logging

from peers.data.shards.conversations import fill_sequences
from peers.training.learning_rate import share_at
from swarm.charter.manifest import Charter
from tests.lab.consortium.conversations import Pair

DTYPE = torch.bfloat16 if torch.cpu._is_avx512_bf16_supported() else torch.float32
_IGNORED = -100
_SCORED_AT_ONCE = 8

Example = tuple[list[int], list[int]]
"""A conversation's tokens, and their labels."""


def score_saved_model(name: str, held_out: Mapping[str, Sequence[Pair]]) -> dict[str, Any]:
    """The loss of a saved model on the answers, by member and together."""
    return _scores(*_load(name), held_out)


@torch.no_grad()
def score_each_answer(name: str, held_out: Mapping[str, Sequence[Pair]]) -> dict[str, Any]:
    """Return a saved model's loss on each answer in nats per token, and each answer's tokens, by member."""
    model, tokenizer = _load(name)
    losses: dict[str, list[float]] = {member: [] for member in held_out}
    counts: dict[str, list[int]] = {member: [] for member in held_out}
    for member, pairs in held_out.items():
        for pair in pairs:
            ids, labels = _example(tokenizer, pair)
            count = len(labels) - labels.count(_IGNORED)
            logits = model(input_ids=torch.tensor([ids[:-1]]), logits_to_keep=count, use_cache=False).logits[0]
            losses[member].append(torch.nn.functional.cross_entropy(logits.float(), torch.tensor(ids[-count:])).item())
            counts[member].append(count)
    return {"losses": losses, "tokens": counts}


def tune_and_score(
    name: str, charter: Charter, pairs: Sequence[Pair], tokens: int, batch: int, held_out: Mapping[str, Sequence[Pair]]
) -> dict[str, Any]:
    """Train the charter's adapter on this many tokens, in steps of `batch` sequences, and score it."""
    training = charter.training
    recipe = charter.training.recipe
    adapter = charter.model.adapter
    model, tokenizer = _load(name)
    torch.manual_seed(0)
    config = LoraConfig(r=adapter.rank, lora_alpha=adapter.alpha, target_modules=list(adapter.targets))
    model = get_peft_model(model, config).train()
    factors = [parameter for parameter in model.parameters() if parameter.requires_grad]
    betas = (recipe.beta1, recipe.beta2)
    optimizer = torch.optim.AdamW(factors, betas=betas, weight_decay=training.inner_weight_decay)
    sequences = _sequences([_example(tokenizer, pair) for pair in pairs], training.sequence_length + 1)
    steps = -(-tokens // (batch * training.sequence_length))
    planned = (charter.lr_decay.from_round + charter.lr_decay.rounds - 1) * training.round_steps
    for step in range(steps):
        before, within = divmod(step * planned // steps, training.round_steps)
        optimizer.param_groups[0]["lr"] = training.inner_lr * share_at(training, charter.lr_decay, before + 1, within)
        model(**_batch([next(sequences) for _ in range(batch)]), use_cache=False).loss.backward()
        torch.nn.utils.clip_grad_norm_(factors, recipe.max_grad_norm)
        optimizer.step()
        optimizer.zero_grad()
    sizes = {"tokens": steps * batch * training.sequence_length, "batch": batch, "steps": steps}
    return sizes | _scores(model.eval(), tokenizer, held_out)


def _load(name: str) -> tuple[Any, Any]:
    logging.disable_progress_bar()
    return AutoModelForCausalLM.from_pretrained(name, dtype=DTYPE), AutoTokenizer.from_pretrained(name)


def _example(tokenizer: Any, pair: Pair) -> Example:
    """Tokenise a conversation. Only the answer and the token that ends it get labels."""
    question = [{"role": "user", "content": pair.question}]
    prompt = tokenizer.apply_chat_template(question, add_generation_prompt=True, return_dict=True)["input_ids"]
    answer = [*tokenizer.encode(pair.answer, add_special_tokens=False), tokenizer.eos_token_id]
    return prompt + answer, [_IGNORED] * len(prompt) + answer


def _sequences(examples: Sequence[Example], capacity: int) -> Iterator[list[Example]]:
    """Whole conversations that fit a sequence together, epoch after epoch."""
    fitting = [example for example in examples if len(example[0]) <= capacity]
    shuffler = random.Random(0)
    shuffler.shuffle(fitting)
    order, ends = fill_sequences(np.array([len(ids) for ids, _ in fitting]), capacity)
    sequences = [[fitting[number] for number in numbers] for numbers in np.split(order, ends[:-1])]
    while True:
        yield from shuffler.sample(sequences, len(sequences))


def _batch(sequences: Sequence[Sequence[Example]]) -> dict[str, Tensor]:
    """Pad sequences to a batch. Attention stays within each conversation, since its positions begin at 0."""
    longest = max(sum(len(ids) for ids, _ in sequence) for sequence in sequences)
    rows: dict[str, list[list[int]]] = {"input_ids": [], "labels": [], "position_ids": []}
    for sequence in sequences:
        free = longest - sum(len(ids) for ids, _ in sequence)
        padded = [*sequence, ([0] * free, [_IGNORED] * free)]
        rows["input_ids"].append([token for ids, _ in padded for token in ids])
        rows["labels"].append([label for _, labels in padded for label in labels])
        rows["position_ids"].append([position for ids, _ in padded for position in range(len(ids))])
    return {name: torch.tensor(column) for name, column in rows.items()}


@torch.no_grad()
def _scores(model: Any, tokenizer: Any, held_out: Mapping[str, Sequence[Pair]]) -> dict[str, Any]:
    nats = dict.fromkeys(held_out, 0.0)
    counts = dict.fromkeys(held_out, 0)
    for member, pairs in held_out.items():
        examples = sorted((_example(tokenizer, pair) for pair in pairs), key=lambda example: len(example[0]))
        for first in range(0, len(examples), _SCORED_AT_ONCE):
            batch = _batch([[example] for example in examples[first : first + _SCORED_AT_ONCE]])
            count = int((batch["labels"] != _IGNORED).sum())
            nats[member] += model(input_ids=batch["input_ids"], labels=batch["labels"]).loss.item() * count
            counts[member] += count
    loss = {member: nats[member] / counts[member] for member in held_out}
    return {"loss": loss | {"all": sum(nats.values()) / sum(counts.values())}, "answer_tokens": counts}
