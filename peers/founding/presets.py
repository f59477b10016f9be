"""Presets, which choose everything that a founder has left open once the model is known.

`HOME_LINKS` is the preset of `tapestry found`. `RELEASED` is that of `tapestry charter new`: it keeps the defaults that
the command was released with, and departs from them only for adopted models and for slow links.

A *draft* is a charter that is still being filled in, and `options` holds what the founder typed. An *adopted* model is
a pretrained one that the run begins from. A *sync* averages every parameter once, which takes one round per fragment.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from peers.founding import clusters
from peers.founding.claims import with_bounded_claims
from peers.founding.hyperparameters import (
    MIN_ROUND_S,
    TINY_MODEL_PARAMETERS,
    round_to_two_digits,
    usual_optimizer_settings,
    with_adapter_batch,
    with_hyperparameters,
    with_safe_rate,
)
from peers.founding.masking_groups import with_wide_ranges
from peers.founding.options import RunOptions
from peers.founding.pacing import PRETRAINED_OUTER, usual_chunk_elements, usual_fragments, with_codec, with_pacing
from peers.founding.throughput import (
    is_for_clusters,
    peer_step_seconds,
    peers_at_once,
    planned_step_seconds,
    step_seconds,
)
from swarm.charter.manifest import MEASURED_DEADLINES, Charter, Mean, Nesterov, Quorum, SecureSum, Training, Weights
from swarm.charter.needs import with_needs
from swarm.charter.rules import MAX_ROUND_S
from swarm.charter.sizes import part_bytes, result_bytes

_ROUND_TRANSFERS = 4.4
"""A round's length as a multiple of `transfer_seconds`.

Only peers that accept connections can average chunks. If four of five peers are behind NAT, each of the others has to
send for 3.2 times that time. The rest of the round is left for the voters' samples and for newcomers' downloads.
"""
_SERVED_ROUND_TRANSFERS = 1.5
"""The same if servers average all chunks. A PC then sends only its own update, with a third of the round to spare."""
_TCP_SHARE = 0.94
"""The share of a link's rate that is left for data."""
FROM_SCRATCH_OUTER = Nesterov(lr=1.8, momentum=0.93, full_lr_peers=8, schedule="adaptive", state_dtype="bfloat16")
"""The upper limits of the adaptive outer step (`swarm.chain.schedule`).

The rate matters in runs that are too short for momentum. From rate 2 on, a direction in which peers have converged
would swing ever further. A momentum above 0.93 did worse with 32 simulated peers.
"""
MIN_INNER_STEPS = 16
"""Momentum gains from frequent syncs, but with fewer steps, slow machines would finish none in most rounds."""
_MUON_MOMENTUM = 0.8
"""The usual 0.95 remembers 20 steps, and would keep pushing where the last outer step has already gone."""
_FIRST_UPDATE_SHARE = 0.5
"""The root mean square of a first update, as a share of the sum of its steps' rates. Measured: 0.37 after ten steps."""
_FLOOR_SHARE = 1 / 8
"""The smallest range of a secure sum, as a fraction of the first update's expected size.

It leaves room for the next update of weights that have not moved so far, such as LoRA's A while B is zero.
"""


def with_home_link_settings(draft: Charter, options: RunOptions) -> Charter:
    """Return the draft with the settings of `found`. Its model, corpora, dates, regions and members do not change."""
    is_pretrained = bool(draft.model.checkpoint_digest)
    has_clusters = is_for_clusters(draft.model, options)

    # The jobs of clusters bring their own optimizer, which is mostly AdamW.
    usual_optimizer = "adamw" if is_pretrained or has_clusters else "muon"
    optimizer = options.inner_optimizer or usual_optimizer
    settings = usual_optimizer_settings("diloco", optimizer, Training().inner_steps, None)
    if optimizer == "muon":
        settings = replace(settings, muon_momentum=_MUON_MOMENTUM)
    training = Training(waits=False, recipe=settings, bos=draft.training.bos, router_loss=draft.training.router_loss)

    preset_outer = PRETRAINED_OUTER if is_pretrained else FROM_SCRATCH_OUTER
    is_public = draft.admits_volunteers and bool(draft.data.main_corpora)
    charter = replace(
        with_hyperparameters(replace(draft, training=training), options),
        outer=draft.outer if options.has_outer_plugin else preset_outer,
        reduce=replace(draft.reduce, chunk_elements=usual_chunk_elements(draft.model.parameters), verified=True),
        aggregation=Mean(guarded=True),
        # In an open run with shared text and one region, updates get spot checks.
        weights=Weights(policy="tokens", audited=is_public and len(draft.regions) == 1),
        deadlines=MEASURED_DEADLINES,
        quorum=Quorum(kind="committee", spread=True),
    )
    charter = clusters.with_cluster_rounds(charter, options) if has_clusters else _with_pc_rounds(charter, options)
    return with_needs(with_bounded_claims(charter, options))


def _with_pc_rounds(charter: Charter, options: RunOptions) -> Charter:
    """Return the draft with the fragments, codec, inner steps and round length that suit PCs on home links.

    A round lasts as long as the links need, and at least as long as a gaming GPU or a slower expected peer needs
    for its share of the inner steps. Updates are int8 if that makes the round no longer, and otherwise int2.
    """
    training = replace(charter.training, fragments=usual_fragments(charter))
    charter = with_codec(replace(charter, training=training), options.codec or "int8")
    # A high mean speed does not shorten rounds, since the slower peers need their steps too.
    step_s = max(step_seconds(charter), peer_step_seconds(charter, options))

    # A new model gains from frequent syncs, so use fewer inner steps if the links allow it.
    may_choose_steps = not (options.inner_steps or options.round_seconds or options.rounds or options.is_secure)
    if may_choose_steps and charter.outer == FROM_SCRATCH_OUTER and charter.model.parameters >= TINY_MODEL_PARAMETERS:
        shortest_round_s = link_round_seconds(with_codec(charter, options.codec or "int2"), options.link_mbit)
        steps = max(MIN_INNER_STEPS, training.fragments, int(shortest_round_s * training.fragments / step_s))
        training = replace(training, inner_steps=min(training.inner_steps, steps))

    steps_s = max(MIN_ROUND_S, step_s * training.inner_steps / training.fragments)
    wanted_round_s = options.round_seconds or steps_s
    if options.codec is None and link_round_seconds(charter, options.link_mbit) > wanted_round_s:
        charter = with_codec(charter, "int2")

    usual_s = min(MAX_ROUND_S, max(round_to_two_digits(steps_s), link_round_seconds(charter, options.link_mbit)))
    return replace(charter, training=replace(training, round_seconds=options.round_seconds or usual_s))


def with_released_defaults(draft: Charter, options: RunOptions) -> Charter:
    """Return the draft with the settings of `charter new`."""
    charter = with_adapter_batch(draft, options) if draft.model.is_adapter else draft
    if charter.model.checkpoint_digest:
        charter = with_safe_rate(charter, options)
        if options.initial_rms is None:
            charter = with_secure_sum_ranges(charter, options)
    return with_pacing(charter, options)


class Preset(NamedTuple):
    """A command's way to complete the draft of a charter."""

    complete: Callable[[Charter, RunOptions], Charter]
    tries_new_models: bool
    """Whether a model from a config must pass a trial step, as every adopted model must."""
    saves_corpus_locations: bool
    """Whether the corpora's folders are noted beside the charter, so that a bootstrap node finds them."""


HOME_LINKS = Preset(with_home_link_settings, tries_new_models=True, saves_corpus_locations=True)
RELEASED = Preset(with_released_defaults, tries_new_models=False, saves_corpus_locations=False)


def transfer_seconds(charter: Charter, link_mbit: float) -> float:
    """Return a link's time for one round's update and results."""
    sent_bytes = charter.model.parameters * (part_bytes(charter.reduce) + result_bytes(charter.reduce))
    return 8 * sent_bytes / charter.training.fragments / (link_mbit * 1e6)


def link_round_seconds(charter: Charter, link_mbit: float) -> float:
    """Return the length of a round that links of this speed need if no server helps."""
    return round_to_two_digits(_ROUND_TRANSFERS * transfer_seconds(charter, link_mbit))


def served_round_seconds(charter: Charter, options: RunOptions) -> float:
    """Return the length of a round that the links need, given that a lone founder's servers average chunks too."""
    unserved_s = link_round_seconds(charter, options.link_mbit)
    if not plans_with_servers(charter, options):
        return unserved_s

    pc_s = _SERVED_ROUND_TRANSFERS * transfer_seconds(charter, options.link_mbit)
    server_s = server_megabits(charter, options) / options.server_mbit
    return min(unserved_s, round_to_two_digits(max(pc_s, server_s)))


def plans_with_servers(charter: Charter, options: RunOptions) -> bool:
    """Return whether `--server-mbit` applies to a run of PCs. The server of invited members reads no update."""
    return charter.training.mode == "diloco" and not options.invites_members


def server_megabits(charter: Charter, options: RunOptions) -> float:
    """Return how much the servers' uplinks must be able to send in one round."""
    # As in `swarm.reduce.cohorts`, a server should need only half a round, and counts as two more peers.
    bytes_per_parameter = max(part_bytes(charter.reduce), result_bytes(charter.reduce))
    peer_bytes = bytes_per_parameter * charter.model.parameters / charter.training.fragments
    return 2 * 8 * (peers_at_once(options) + 2) * peer_bytes / (_TCP_SHARE * 1e6)


def with_secure_sum_ranges(charter: Charter, options: RunOptions) -> Charter:
    """Return the draft with the range of its secure sums fitted to the updates that its rate and warm-up will give.

    Secure sums add integers, so updates are quantised to a range that is agreed beforehand. An adopted model's first
    updates are up to a thousand times smaller than a new one's, so the usual range would round them to noise.
    """
    aggregation = charter.aggregation
    training = charter.training
    if not (isinstance(aggregation, SecureSum) and training.mode == "diloco"):
        return charter

    steps = training.inner_steps
    warmup_steps = max(1, training.recipe.warmup_steps)
    if training.due == "seconds":  # rounds last a fixed time, so estimate the steps that fit
        round_steps = int(training.round_seconds / planned_step_seconds(charter, options))
        steps = max(1, training.fragments * round_steps)
        warmup_steps = math.ceil(warmup_steps / (options.peers or 1))  # it counts the steps of all peers

    # During the linear warm-up, step k has k / warmup_steps of the peak rate. Summing that over the rising steps, and
    # adding 1 for each later one, gives the equivalent number of steps at the full rate.
    rising_steps = min(steps, warmup_steps)
    full_rate_steps = rising_steps * (rising_steps + 1) / (2 * warmup_steps) + steps - rising_steps
    update_rms = _FIRST_UPDATE_SHARE * training.inner_lr * full_rate_steps
    # A large run has a higher kappa because its means are short. This estimate is of a single update, so that kappa
    # would only waste the few levels of a group.
    initial_rms = round_to_two_digits(update_rms * (SecureSum().kappa / aggregation.kappa))

    smallest_rms = initial_rms
    if training.due == "seconds":
        # The steps are a guess. The floor holds for the whole run, so it must suit a machine that makes only one.
        initial_rms = min(initial_rms, aggregation.initial_rms)
        smallest_rms = min(initial_rms, _FIRST_UPDATE_SHARE * training.inner_lr)

    aggregation = replace(aggregation, initial_rms=initial_rms, floor_rms=_FLOOR_SHARE * smallest_rms)
    return with_wide_ranges(replace(charter, aggregation=aggregation), steps)
