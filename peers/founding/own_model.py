"""Chooses the settings of a run whose members bring their own model and loop (`found --adopt FILE.safetensors`).

Nothing is known of such a model's speed, rate or data. So rounds begin after a time instead of a number of steps, and
the outer step is the plain mean until the loops themselves ask for momentum (`swarm.diloco.momentum_request`). Momentum
gains from frequent averaging, so the rounds of such a run are as short as the loops' speed and distance allow.
"""

import math
from typing import Any

from msgspec.structs import replace

from peers.data.tokenizer import TOKENIZER_NAME
from peers.founding.claims import with_bounded_claims
from peers.founding.options import RunOptions
from peers.founding.pacing import PRETRAINED_OUTER, usual_chunk_elements, usual_fragments, with_codec
from peers.founding.presets import MIN_INNER_STEPS, Preset, link_round_seconds
from peers.models.hub import CONFIG_NAME
from peers.terminal.figures import format_count
from swarm.charter.manifest import Charter, Mean, Model, Nesterov, Quorum, RateDecay, Weights
from swarm.charter.needs import with_needs
from swarm.charter.rules import MAX_ROUND_S
from swarm.errors import UsageError

_MIN_FIXED_ROUND_S = 5.0
"""This leaves a CPU time for some steps of a small network."""
_MIN_EXTENDED_ROUND_S = 2.0
"""Loops can extend this to 16 seconds, which allows for steps of one second, or for results that take four."""
_DEFAULT_RATE = 1e-3
"""The default of torch's AdamW."""
OWN_LOOP_OUTER = Nesterov(lr=1.0, momentum=0.7, schedule="on_request", state_dtype="bfloat16")


def _usual_outer(model: Model, options: RunOptions) -> Nesterov:
    # Momentum would overshoot BatchNorm's statistics, so that variances could become negative. It would also multiply
    # the noise of differential privacy.
    return PRETRAINED_OUTER if model.statistics or options.epsilon else OWN_LOOP_OUTER


def _complete(draft: Charter, options: RunOptions) -> Charter:
    """Return the draft of the charter with the model from the file, and with all remaining settings."""
    from peers.models.state_dict import read_state_dict  # imports torch

    file = options.adopt
    assert file is not None, "this preset is for a safetensors file"
    if all(file.with_name(name).is_file() for name in (CONFIG_NAME, TOKENIZER_NAME)):
        raise UsageError(
            f"{file} is stored beside a language model's config and tokenizer: give the model's whole folder. For a "
            "training loop of your own, write the model to another folder with safetensors.torch.save_model"
        )
    for option, value in (("--corpus", options.corpus), ("--peers", options.peers), ("--tflops", options.tflops)):
        if value:
            raise UsageError(f"{option} is for the built-in trainer, and {file} needs your own loop: leave it out")

    training = replace(
        draft.training,
        waits=False,  # A loop continues to train while a round is in progress.
        # A step counts as one token unless the loop reports more. The limit on the norm of a round's mean depends on
        # its tokens, so it then grows with the number of steps.
        batch_size=options.batch_size or 1,
        sequence_length=options.sequence_length or 1,
        inner_lr=options.inner_lr or _DEFAULT_RATE,
        recipe=replace(draft.training.recipe, warmup_steps=options.warmup_steps or 0),
    )
    model = read_state_dict(file).named_in(draft.model)
    charter = replace(
        draft,
        model=model,
        lr_decay=RateDecay(tokens=options.tokens or 0),
        outer=draft.outer if options.has_outer_plugin else _usual_outer(model, options),
        reduce=replace(draft.reduce, chunk_elements=usual_chunk_elements(draft.model.parameters), verified=True),
        aggregation=Mean(guarded=True),  # Owners limit outlying updates.
        weights=Weights(policy="tokens"),
        quorum=Quorum(kind="committee", spread=True),  # a few voters, preferably at different IP addresses
    )

    # A small model gets a single fragment. That matters for weights in torch's `channels_last` layout, which cannot be
    # cut into several.
    training = replace(training, fragments=usual_fragments(charter))
    charter = with_codec(replace(charter, training=training), options.codec or "int8")

    return with_needs(with_bounded_claims(_with_round_length(charter, options), options))


def _with_round_length(charter: Charter, options: RunOptions) -> Charter:
    """Return the draft, whose fragments and codec are known, with rounds that suit the links and the loops."""
    training = charter.training
    if options.round_seconds:
        return replace(charter, training=replace(training, round_seconds=options.round_seconds))

    links_s = min(MAX_ROUND_S, link_round_seconds(charter, options.link_mbit))
    if not charter.has_momentum_on_request:
        return replace(charter, training=replace(training, round_seconds=max(_MIN_FIXED_ROUND_S, links_s)))

    round_steps = math.ceil(MIN_INNER_STEPS / training.fragments)
    training = replace(training, round_seconds=max(_MIN_EXTENDED_ROUND_S, links_s), min_round_steps=round_steps)
    return replace(charter, training=training)


PRESET = Preset(_complete, tries_new_models=False, saves_corpus_locations=False)
"""There is no trial step, because only the members' loops can run the model, and there are no corpora to note."""


def report(charter: Charter, options: RunOptions) -> tuple[dict[str, Any], list[str]]:
    """Return the settings that concern a training loop, as fields for `--json` and as lines for people."""
    from peers.founding.summary import describe_last_round, hyperparameters_json

    training = charter.training
    statistics = charter.model.statistics
    if statistics:
        buffers = f"with {statistics:,} values of running statistics"
    else:
        buffers = "which has no running statistics: if the model has BatchNorm, save its whole state_dict"

    fields: dict[str, Any] = {"recipe": hyperparameters_json(charter), "statistics": statistics, "warnings": []}
    lines = [
        "each peer trains with a loop of its own, as in examples/vision.py:",
        "  with swarm.join(INVITE) as run:",
        "      optimizer = run.wrap(model, optimizer)",
        f"rounds average the floating-point tensors of {options.adopt}, {buffers}",
        f"a round is due {describe_due(charter)}",
        f"a loop keeps its own learning rate, or follows the run's {training.inner_lr:g} (--inner-lr) with set_rate",
    ]
    if options.rounds:
        lines += describe_last_round(charter, options.rounds)
    return fields, lines


def describe_due(charter: Charter) -> str:
    """Return when a round is due, with the option that changes it."""
    training = charter.training
    if training.min_round_steps:
        longest_s = training.longest_round_s
        return f"every {training.round_seconds:g} to {longest_s:g} s, as the loops' speed requires (--round-seconds)"
    if training.round_seconds:
        return f"every {training.round_seconds:g} s (--round-seconds)"
    return f"after {format_count(training.round_steps, 'step')} of every peer (--inner-steps)"
