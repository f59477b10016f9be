"""Chooses all that a founder has left open, once the model is known. Pure.

`HOME_LINKS` is the preset of `tapestry found`. `RELEASED` is that of `tapestry charter new`: it keeps the defaults that
the command was released with, and departs from them only for adopted models and for slow links.
"""

import dataclasses
from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from peers.founding import clusters
from peers.founding.hyperparameters import (
    MIN_ROUND_S,
    MIN_STEP_S,
    TINY_MODEL_PARAMETERS,
    is_for_clusters,
    peer_step_seconds,
    round_to_two_digits,
    step_seconds,
    usual_optimizer_settings,
    with_adapter_batch,
    with_hyperparameters,
    with_safe_rate,
)
from peers.founding.options import RunOptions
from peers.founding.pacing import PRETRAINED_OUTER, usual_chunk_elements, usual_fragments, with_codec, with_pacing
from swarm.charter.manifest import MEASURED_DEADLINES, Charter, Mean, Nesterov, Quorum, SecureSum, Training, Weights
from swarm.charter.needs import stated
from swarm.charter.rules import MAX_ROUND_S
from swarm.charter.sizes import part_bytes, result_bytes

_TRANSFERS = 4.4
"""A round's length, in `transfer_seconds`. With four of five peers behind NAT, a chunk owner sends for 3.2 of them.
Newcomers download in the rest."""
FROM_SCRATCH_OUTER = Nesterov(lr=1.8, momentum=0.93, full_lr_peers=8, schedule="adaptive", state_dtype="bfloat16")
"""The limits of the outer step (`swarm.chain.schedule`). The rate counts in runs that are too short for momentum.
From rate 2 on, a direction in which peers have converged would swing ever further.
A momentum above 0.93 did worse with 32 simulated peers."""
_FEWEST_INNER_STEPS = 16
"""Momentum gains from frequent syncs where links allow them. With fewer, slow machines end no step in most rounds."""
_MUON_MOMENTUM = 0.8
"""The usual 0.95 remembers 20 steps, and goes on pushing where the last outer step has gone already."""
_FIRST_SHARE = 0.5
"""The root mean square of a first update, as a share of its steps' rates together. Measured: 0.37 after ten steps."""
_FLOOR_SHARE = 1 / 8
"""Of the first expected value. A block that has rested, as A does while B is zero, then gets room for a next update."""


def with_home_link_settings(draft: Charter, options: RunOptions) -> Charter:
    """The draft with the settings of `found`. Its model, corpora, dates, regions and people stay.

    A round lasts as long as the links need, and at least as long as a gaming GPU or a slower expected peer needs
    for its share of the inner steps. Updates are int8 if that makes the round no longer, and else int2.
    """
    has_clusters = is_for_clusters(draft.model, options)  # their jobs bring their own optimizer, mostly AdamW
    optimizer = options.inner_optimizer or ("adamw" if draft.model.checkpoint_digest or has_clusters else "muon")
    recipe = usual_optimizer_settings("diloco", optimizer, Training().inner_steps, None)
    training = Training(
        waits=False,
        recipe=replace(recipe, muon_momentum=_MUON_MOMENTUM) if optimizer == "muon" else recipe,
        bos=draft.training.bos,
        router_loss=draft.training.router_loss,
    )
    is_public = draft.admits_volunteers and bool(draft.data.corpora)
    charter = replace(
        with_hyperparameters(replace(draft, training=training), options),
        outer=PRETRAINED_OUTER if draft.model.checkpoint_digest else FROM_SCRATCH_OUTER,
        reduce=replace(draft.reduce, chunk_elements=usual_chunk_elements(draft.model.parameters)),
        aggregation=Mean(guarded=True, checked=draft.admits_volunteers),
        weights=Weights(policy="tokens", audited=is_public and len(draft.regions) == 1),
        deadlines=MEASURED_DEADLINES,
        quorum=Quorum(kind="committee", spread=True),
    )
    if has_clusters:
        charter = clusters.with_cluster_rounds(charter, options)
        # The planned tokens follow the inner steps, where trainers wait for rounds.
        return stated(
            with_hyperparameters(charter, dataclasses.replace(options, inner_steps=charter.training.inner_steps))
        )
    training = replace(charter.training, fragments=usual_fragments(charter))
    charter = with_codec(replace(charter, training=training), options.codec or "int8")
    # A high mean speed does not shorten rounds, since the slower peers need their steps too.
    step_s = max(step_seconds(charter), peer_step_seconds(charter, options))
    is_free = not (options.inner_steps or options.round_seconds or options.rounds or options.is_secure)
    if is_free and charter.outer == FROM_SCRATCH_OUTER and charter.model.parameters >= TINY_MODEL_PARAMETERS:
        link_s = link_round_seconds(with_codec(charter, options.codec or "int2"), options.link_mbit)
        steps = max(_FEWEST_INNER_STEPS, training.fragments, int(link_s * training.fragments / step_s))
        training = replace(training, inner_steps=min(training.inner_steps, steps))
    steps_s = max(MIN_ROUND_S, step_s * training.inner_steps / training.fragments)
    if options.codec is None and link_round_seconds(charter, options.link_mbit) > (options.round_seconds or steps_s):
        charter = with_codec(charter, "int2")
    usual_s = min(MAX_ROUND_S, max(round_to_two_digits(steps_s), link_round_seconds(charter, options.link_mbit)))
    return stated(replace(charter, training=replace(training, round_seconds=options.round_seconds or usual_s)))


def with_released_defaults(draft: Charter, options: RunOptions) -> Charter:
    """The draft with the settings of `charter new`."""
    charter = with_adapter_batch(draft, options) if draft.model.is_adapter else draft
    if charter.model.checkpoint_digest:
        charter = with_safe_rate(charter, options)
        charter = with_secure_sum_ranges(charter) if options.initial_rms is None else charter
    return with_pacing(charter, options)


class Preset(NamedTuple):
    complete: Callable[[Charter, RunOptions], Charter]
    tries_new_models: bool
    """Whether a model from a config must pass a trial step, as every adopted model must."""
    notes_corpora: bool
    """Whether the corpora's folders are noted beside the charter, so that a bootstrap node finds them."""


HOME_LINKS = Preset(with_home_link_settings, tries_new_models=True, notes_corpora=True)
RELEASED = Preset(with_released_defaults, tries_new_models=False, notes_corpora=False)


def transfer_seconds(charter: Charter, link_mbit: float) -> float:
    """A link's time for one round's update and results."""
    sent_bytes = charter.model.parameters * (part_bytes(charter.reduce) + result_bytes(charter.reduce))
    return 8 * sent_bytes / charter.training.fragments / (link_mbit * 1e6)


def link_round_seconds(charter: Charter, link_mbit: float) -> float:
    """The length of a round that such links need."""
    return round_to_two_digits(_TRANSFERS * transfer_seconds(charter, link_mbit))


def with_secure_sum_ranges(charter: Charter) -> Charter:
    """The draft for an adopted model, with secure sums that expect the updates of its rate and warm-up.

    Such a model's first updates are up to a thousand times shorter than a new one's. The usual range would round them
    to noise.
    """
    rule, training = charter.aggregation, charter.training
    if not (isinstance(rule, SecureSum) and training.mode == "diloco"):
        return charter
    steps, warmup_steps = training.inner_steps, max(1, training.recipe.warmup_steps)
    if training.due == "seconds":
        steps = max(1, training.fragments * int(training.round_seconds / max(MIN_STEP_S, step_seconds(charter))))
    rising = min(steps, warmup_steps)
    full_steps = rising * (rising + 1) / (2 * warmup_steps) + steps - rising
    first = lasting = round_to_two_digits(_FIRST_SHARE * training.inner_lr * full_steps)
    if training.due == "seconds":
        # The steps are a guess. The floor holds for the whole run, so it must suit a machine that makes only one.
        first = min(first, rule.initial_rms)
        lasting = min(first, _FIRST_SHARE * training.inner_lr)
    return replace(charter, aggregation=replace(rule, initial_rms=first, floor_rms=_FLOOR_SHARE * lasting))
