"""Adapts the options and the preset of `tapestry found` to a run of equal members, which `--member` asks for.

Such a run commits by majority, and from four members on it tolerates a dishonest one. It uses secure sums if a region
has too few members to hide a single update. With secure sums, `--rounds` or `--wait`, each round waits for every
member's steps, instead of beginning after a fixed time. Only clusters keep their timed rounds under secure sums.

A *preset* (`presets.py`) completes the *draft*, the unfinished charter, with the settings that the founder left open.
"""

import dataclasses
import math
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from peers.founding.claims import with_bounded_claims, with_member_cap
from peers.founding.faults import USUAL_FAULTS
from peers.founding.hyperparameters import usual_decay, with_reachable_tokens
from peers.founding.options import RunOptions
from peers.founding.pacing import LONG_RUN_OUTER, MAX_WAIT_SHARE, usual_fragments, usual_outer, with_codec
from peers.founding.presets import Preset, with_secure_sum_ranges
from peers.founding.quality_votes import with_quality_votes
from peers.founding.throughput import SYNC_HEADROOM, is_for_clusters, planned_step_seconds, sync_seconds, waiting_share
from peers.privacy.demanded import BATCH_EXAMPLES, PLANNED_EXAMPLES
from swarm.charter.countries import format_country
from swarm.charter.faults import max_faults
from swarm.charter.manifest import WARM_UP_SHARE, Charter, RateDecay, Region
from swarm.charter.needs import with_needs
from swarm.charter.rules import MAX_FOUNDERS, MAX_INNER_STEPS, MAX_NOISE, SECURE_MEMBERS
from swarm.errors import UsageError
from swarm.governance.draft import has_small_region, membership_tables
from swarm.identity.key import Identity

_PRIVATE_ROUNDS = 30
"""A privacy budget needs the run to have an end. With the usual inner steps, this makes about a thousand steps."""
_MIN_NOISE = 0.3


def with_members(options: RunOptions, countries: Mapping[str, str], regions: Sequence[Region]) -> RunOptions:
    """Return the options for a run of these members. Their keys are placeholders, whose private halves nobody keeps.

    Args:
        options: The founder's options.
        countries: Each member's country code, by its name.
        regions: The typed regions. Every country that is in none of them becomes a region of its own.

    Raises:
        UsageError: There are too many members, or too few to hide their updates from each other.
    """
    if not 2 <= len(countries) <= MAX_FOUNDERS:
        raise UsageError(f"give --member for 2 to {MAX_FOUNDERS} members, or leave it out to found the run alone")
    if options.is_secure and len(countries) < SECURE_MEMBERS:
        raise UsageError(
            "--secure needs three members, because each of two could subtract its own update from the sum. Invite a "
            "third; or leave --secure out, and let the two see each other's updates"
        )

    codes = list(dict.fromkeys(countries.values()))
    grouped = {code for region in regions for code in region.jurisdictions}
    own_regions = [Region(name=code.lower(), jurisdictions=(code,)) for code in codes if code not in grouped]
    regions = (*regions, *own_regions)

    is_secure = options.is_secure or has_small_region(regions, list(countries.values()))
    if is_secure and len(countries) < SECURE_MEMBERS:
        country_names = " and ".join(map(format_country, codes))
        raise UsageError(
            f"two members would read each other's updates, in {country_names}. If both accept that, "
            f"make them the only region with --region both={','.join(codes)}; or else invite a third"
        )

    placeholder_keys = {name: (Identity.generate().peer_id, Identity.generate().peer_id) for name in countries}
    members, founders, genesis = membership_tables(placeholder_keys)
    default_rounds = _PRIVATE_ROUNDS if options.epsilon else None
    usual_faults = min(USUAL_FAULTS, max_faults(len(members)))
    return dataclasses.replace(
        options,
        regions=regions,
        members=members,
        invites_members=True,
        founders=founders.keys,
        threshold=founders.threshold,
        genesis=genesis,
        quorum="majority",
        faults=usual_faults if options.faults is None else options.faults,
        aggregation="secure_sum" if is_secure else "mean",
        mask_across_regions=is_secure,
        train_alone=not options.epsilon,  # Steps without a quorum would spend the privacy budget for nothing.
        rounds=options.rounds or default_rounds,
    )


def preset_for_members(preset: Preset) -> Preset:
    """Return a preset like the given one, with the draft's quorum and aggregation, and a cap on a member's weight."""

    def complete(draft: Charter, options: RunOptions) -> Charter:
        charter = preset.complete(draft, options)
        weights = replace(charter.weights, audited=False)
        charter = replace(charter, aggregation=draft.aggregation, quorum=draft.quorum, weights=weights)

        if not charter.model.is_adapter:  # Any member may bring a cluster, which needs this layout.
            charter = replace(charter, training=replace(charter.training, fragment_layout="contiguous"))
        if options.is_secure or options.rounds or options.wait:
            charter = _with_member_rounds(replace(charter, weights=draft.weights), options)
        if options.epsilon:
            charter = _with_noise(charter, options)
        charter = with_bounded_claims(with_member_cap(charter), options)
        return with_needs(with_quality_votes(charter, options))

    return preset._replace(complete=complete)


def with_planned_tokens(charter: Charter, options: RunOptions) -> Charter:
    """Return the charter with `--rounds` converted to tokens, because the printed plan counts in tokens."""
    training = charter.training
    steps = (options.rounds or 0) * training.inner_steps * len(charter.members)
    if not steps:
        return charter
    return replace(charter, lr_decay=RateDecay(tokens=steps * training.batch_size * training.sequence_length))


def _with_member_rounds(charter: Charter, options: RunOptions) -> Charter:
    """Return the draft with the rounds for secure sums, `--rounds` or `--wait`, and the settings that follow."""
    charter = with_codec(charter, options.codec or "int8")
    training = replace(charter.training, fragments=usual_fragments(charter))
    actual_steps = training.round_steps * training.fragments  # A privacy budget must count all of them.
    charter = replace(charter, training=replace(training, inner_steps=actual_steps))

    # Rounds of a fixed time would leave a slow machine out too often, and a secure sum needs three updates. A cluster's
    # steps are planned to fit into a round, however, and a fast cluster must not idle until a slow one has finished.
    keeps_cluster_rounds = is_for_clusters(charter.model, options) and not (options.rounds or options.wait)
    if options.round_seconds:
        charter = _with_steps_that_fit_rounds(charter, options)
    elif not keeps_cluster_rounds:
        charter = _with_equal_steps(charter, options)

    waits = _should_trainers_wait(charter, options)
    charter = replace(charter, training=replace(charter.training, waits=waits))
    if not waits:
        charter = _with_steps_that_outlast_rounds(charter, options)
    charter = with_reachable_tokens(_with_outer_step(charter, options), options)
    return with_secure_sum_ranges(charter, options)


def _with_equal_steps(charter: Charter, options: RunOptions) -> Charter:
    """Return the draft with rounds that are due after everybody's steps. `--rounds` counts those of each fragment."""
    training = charter.training
    rounds = options.rounds
    # The warm-up then counts one peer's steps, not those of all peers.
    warmup_steps = math.ceil(training.recipe.warmup_steps / len(charter.members))
    if rounds:
        warmup_steps = min(warmup_steps, int(WARM_UP_SHARE * rounds * training.inner_steps))
    optimizer_settings = replace(training.recipe, warmup_steps=warmup_steps)
    training = replace(training, round_seconds=0.0, min_round_steps=0, recipe=optimizer_settings)

    decay = usual_decay(rounds * training.fragments) if rounds else charter.lr_decay
    return replace(charter, training=training, lr_decay=decay)


def _with_steps_that_fit_rounds(charter: Charter, options: RunOptions) -> Charter:
    """Return the draft with no more inner steps than a timed round holds, because secure sums demand half of them."""
    training = charter.training
    if options.inner_steps or not charter.model.config_json:
        return charter
    fitting_steps = max(1, int(training.round_seconds / planned_step_seconds(charter, options)))
    round_steps = min(training.round_steps, fitting_steps)
    return replace(charter, training=replace(training, inner_steps=round_steps * training.fragments))


def _should_trainers_wait(charter: Charter, options: RunOptions) -> bool:
    """Return whether trainers wait for each round. Steps on older weights cost some loss, so a short wait is better."""
    if options.wait is not None:
        return options.wait
    if not options.is_secure:
        return True  # `--rounds` alone has always meant that.
    if not charter.model.config_json:
        return False  # Nothing is known about the speed of the members' own loops.
    waiting = replace(charter, training=replace(charter.training, waits=True))
    return waiting_share(waiting, options) < MAX_WAIT_SHARE


def _with_steps_that_outlast_rounds(charter: Charter, options: RunOptions) -> Charter:
    """Return the draft with enough inner steps to keep trainers busy during a round, if their number is still open."""
    training = charter.training
    if training.round_seconds or options.inner_steps or options.rounds or not charter.model.config_json:
        return charter
    round_s = SYNC_HEADROOM * sync_seconds(charter, options) / training.fragments
    needed_steps = math.ceil(round_s / planned_step_seconds(charter, options))
    round_steps = min(max(training.round_steps, needed_steps), MAX_INNER_STEPS // training.fragments)
    return replace(charter, training=replace(training, inner_steps=round_steps * training.fragments))


def _with_outer_step(charter: Charter, options: RunOptions) -> Charter:
    """Return the draft with the outer optimizer that suits its model, its length, and whether its trainers wait."""
    if options.has_outer_plugin or not charter.model.config_json:
        return charter
    outer = usual_outer(charter, options, waits=charter.training.waits)
    # A run from scratch keeps the preset's adaptive outer step if it is long, or has the overlap for which that step is
    # made. With differential privacy it does not, because that step's higher momentum would multiply the added noise.
    suits_adaptive_step = outer == LONG_RUN_OUTER or not charter.training.waits
    if suits_adaptive_step and not (charter.model.checkpoint_digest or options.epsilon):
        return charter
    return replace(charter, outer=outer)


def _with_noise(charter: Charter, options: RunOptions) -> Charter:
    """Return the charter with the least noise at which the privacy budget lasts for the whole run.

    The noise is public, so it is planned for an assumed number of examples, never for a member's real number.
    """
    from peers.privacy.account import Charge, epsilon_of, require_opacus
    from peers.privacy.examples import sample_rate

    require_opacus()
    rate = sample_rate(PLANNED_EXAMPLES, BATCH_EXAMPLES)
    steps = (options.rounds or 0) * charter.training.inner_steps

    # Bisect on a logarithmic scale, to within one per cent.
    low = _MIN_NOISE
    high = MAX_NOISE
    while high > 1.01 * low:
        noise = round(math.sqrt(low * high), 3)
        spent = epsilon_of([Charge(noise, rate, steps)], charter.privacy.delta)
        if spent > options.epsilon:
            low = noise
        else:
            high = noise
    return replace(charter, privacy=replace(charter.privacy, epsilon=options.epsilon, noise_multiplier=high))
