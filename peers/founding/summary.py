"""Puts a new run's recipe, and the dangers in it, into words and into JSON."""

import json
from typing import Any

from peers.founding.recipe import MOST_EPOCHS, TOKENS_A_PARAMETER, epochs, gpu_seconds, link_seconds, rate_for
from swarm.charter.manifest import DECAY_SHARE, Charter
from swarm.charter.model_config import text_config

_DANGEROUS = 10
"""Times the recipe's rate."""


def document(charter: Charter) -> dict[str, Any]:
    """The recipe for `--json`."""
    training, corpora, tokens = charter.training, charter.data.corpora, charter.lr_decay.tokens
    return {
        "tokens": tokens,
        "inner_lr": training.inner_lr,
        "warmup_steps": training.recipe.warmup_steps,
        "sequence_length": training.sequence_length,
        "batch_size": training.batch_size,
        "inner_steps": training.inner_steps,
        "corpora": [
            {"name": corpus.name, "share": corpus.share, "epochs": times}
            for corpus, times in zip(corpora, epochs(corpora, tokens), strict=True)
        ],
    }


def lines(charter: Charter, link_mbit: float) -> list[str]:
    """The recipe as a table, with the option that changes each row."""
    model, training, corpora, tokens = charter.model, charter.training, charter.data.corpora, charter.lr_decay.tokens
    step_tokens = training.batch_size * training.sequence_length
    pacing = "trainers wait for rounds" if training.waits else "trainers go on during rounds"
    gpu_s, link_s = gpu_seconds(model.parameters, training.inner_steps * step_tokens), link_seconds(charter, link_mbit)
    rows = [
        ("tokens", f"{tokens:,} by all peers together", "--tokens"),
        ("context", f"{training.sequence_length:,} tokens", "--sequence-length"),
        (
            "batch",
            f"{training.batch_size:,} x {training.sequence_length:,} = {step_tokens:,} tokens a step and peer",
            "--batch-size",
        ),
        ("rate", f"AdamW at {training.inner_lr:g}", "--inner-lr"),
        ("warm-up", f"{training.recipe.warmup_steps:,} steps", "--warmup-steps"),
        ("decay", f"linear, over the last {round(DECAY_SHARE * tokens):,} tokens", "--tokens"),
        ("DiLoCo", f"{training.inner_steps:,} inner steps, outer rate {charter.outer.lr:g}", "--inner-steps"),
        ("updates", f"{charter.reduce.codec}; {pacing}", "--codec"),
        ("time", f"those steps: about {gpu_s:,.0f} s of a GPU, {link_s:,.0f} s of the link", "--link-mbit"),
        *(
            ("corpus", f"{corpus.name}: share {100 * corpus.share:.3g}%, {times:,.1f} epochs", "DIR=SHARE")
            for corpus, times in zip(corpora, epochs(corpora, tokens), strict=True)
        ),
    ]
    licence = f"licence {model.licence}" if model.licence else "no licence in its card"
    title = f"recipe to continue {model.origin} ({licence}):" if model.origin else "recipe to train from scratch:"
    width = max(len(value) for _, value, _ in rows)
    return [title, *(f"  {name:8} {value:{width}}  {option}" for name, value, option in rows)]


def warnings(charter: Charter, *, has_general_text: bool) -> list[str]:
    """Dangers of the recipe, each with its remedy."""
    model, corpora, found = charter.model, charter.data.corpora, list[str]()
    if model.checkpoint_digest and not has_general_text:
        found.append(
            "without general text the model will forget what it knows: pack text like that of its pre-training, and "
            "give it with --replay DIR beside --corpus"
            if len(corpora) < 2
            else "one corpus should be like the model's pre-training text, or it loses what it knows: name that one "
            "with --replay"
        )
    found += [
        f"corpus {corpus.name} is repeated for {times:,.1f} epochs, and more than {MOST_EPOCHS} teach little: bring "
        "more text, or lower --tokens or its share"
        for corpus, times in zip(corpora, epochs(corpora, charter.lr_decay.tokens), strict=True)
        if round(times, 1) > MOST_EPOCHS
    ]
    if not model.checkpoint_digest and charter.lr_decay.tokens < TOKENS_A_PARAMETER * model.parameters:
        found.append(
            f"a new model of this size needs about {TOKENS_A_PARAMETER * model.parameters:,} tokens: bring more text, "
            "take a smaller --config, or continue an open model with --adopt"
        )
    safe = rate_for(model.parameters, is_pretrained=True)
    if model.checkpoint_digest and charter.training.inner_lr > _DANGEROUS * safe:
        found.append(f"a rate of {charter.training.inner_lr:g} can wreck a pretrained model: take --inner-lr {safe:g}")
    if text_config(json.loads(model.config_json)).get("router_aux_loss_coef") and not charter.training.router_loss:
        found.append("the loss does not balance the experts: set output_router_logits in the model's config.json")
    return found
