"""Turns the options and the preset of a lone founder's run into those of a run of equal members."""

import dataclasses
import math
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from peers.founding.hyperparameters import usual_decay
from peers.founding.options import RunOptions
from peers.founding.pacing import LONG_RUN_OUTER, usual_fragments, usual_outer, with_codec
from peers.founding.presets import Preset, with_secure_sum_ranges
from peers.privacy.demanded import BATCH_RECORDS, PLANNED_RECORDS
from swarm.charter.countries import named
from swarm.charter.manifest import WARM_UP_SHARE, Charter, RateDecay, Region
from swarm.charter.needs import stated
from swarm.charter.rules import MAX_FOUNDERS, MAX_NOISE, SECURE_MEMBERS
from swarm.errors import UsageError
from swarm.governance.draft import has_small_region, people
from swarm.identity.key import Identity

_PRIVATE_ROUNDS = 30
"""A privacy budget needs an end. With the usual inner steps, this makes about a thousand."""
_MIN_NOISE = 0.3


def with_members(options: RunOptions, countries: Mapping[str, str], regions: Sequence[Region]) -> RunOptions:
    """The keys are placeholders, whose private halves nobody keeps. Raises UsageError."""
    if not 2 <= len(countries) <= MAX_FOUNDERS:
        raise UsageError(f"give --member for 2 to {MAX_FOUNDERS} members, or leave it out to found the run alone")
    if options.is_secure and len(countries) < SECURE_MEMBERS:
        raise UsageError(
            "--secure needs three members, because each of two could subtract its own update from the sum. Invite a "
            "third; or leave --secure out, and let the two see each other's updates"
        )
    grouped = {code for region in regions for code in region.jurisdictions}
    alone = (code for code in dict.fromkeys(countries.values()) if code not in grouped)
    regions = (*regions, *(Region(name=code.lower(), jurisdictions=(code,)) for code in alone))
    is_secure = options.is_secure or has_small_region(regions, list(countries.values()))
    if is_secure and len(countries) < SECURE_MEMBERS:
        codes = list(dict.fromkeys(countries.values()))
        raise UsageError(
            f"two members would read each other's updates, in {' and '.join(map(named, codes))}. If both accept that, "
            f"make them the only region with --region both={','.join(codes)}; or else invite a third"
        )
    members, founders, genesis = people(
        {name: (Identity.generate().peer_id, Identity.generate().peer_id) for name in countries}
    )
    return dataclasses.replace(
        options,
        regions=regions,
        members=members,
        invites_members=True,
        founders=founders.keys,
        threshold=founders.threshold,
        genesis=genesis,
        quorum="majority",
        aggregation="secure_sum" if is_secure else "mean",
        mask_across_regions=is_secure,
        island=not options.epsilon,  # steps without a quorum would spend the budget for nothing
        rounds=options.rounds or (_PRIVATE_ROUNDS if options.epsilon else None),
    )


def preset_for_members(preset: Preset) -> Preset:
    def complete(draft: Charter, options: RunOptions) -> Charter:
        charter = preset.complete(draft, options)
        weights = replace(charter.weights, cap_percent=draft.weights.cap_percent, audited=False)
        charter = replace(charter, aggregation=draft.aggregation, quorum=draft.quorum, weights=weights)
        if not charter.model.is_adapter:  # any member may bring a cluster
            charter = replace(charter, training=replace(charter.training, fragment_layout="contiguous"))
        if options.is_secure or options.rounds:
            charter = _in_step(replace(charter, weights=draft.weights), options)
        return stated(_with_noise(charter, options) if options.epsilon else charter)

    return preset._replace(complete=complete)


def with_planned_tokens(charter: Charter, options: RunOptions) -> Charter:
    """For the printed plan, which counts in tokens."""
    training = charter.training
    steps = (options.rounds or 0) * training.inner_steps * len(charter.members)
    planned = RateDecay(tokens=steps * training.batch_size * training.sequence_length)
    return replace(charter, lr_decay=planned) if steps else charter


def _in_step(charter: Charter, options: RunOptions) -> Charter:
    """Rounds wait for everybody's steps: by the clock, a slow member would be missing from most sums.

    `--rounds` counts the rounds of each fragment.
    """
    training, rounds = replace(charter.training, fragments=usual_fragments(charter)), options.rounds
    made_steps = training.round_steps * training.fragments  # a privacy budget must count all of them
    training = replace(training, waits=True, inner_steps=made_steps, round_seconds=options.round_seconds or 0.0)
    if not training.round_seconds:  # the warm-up then counts one peer's steps
        most = int(WARM_UP_SHARE * rounds * training.inner_steps) if rounds else math.inf
        steps = int(min(most, math.ceil(training.recipe.warmup_steps / len(charter.members))))
        training = replace(training, recipe=replace(training.recipe, warmup_steps=steps))
    decay = usual_decay(rounds * training.fragments) if rounds else charter.lr_decay
    charter = replace(charter, training=training, lr_decay=decay)
    if charter.model.config_json:
        outer = usual_outer(charter, options, waits=True)
        # A long run from scratch keeps its adaptive schedule, unless more momentum would multiply added noise.
        charter = charter if outer == LONG_RUN_OUTER and not options.epsilon else replace(charter, outer=outer)
    return with_secure_sum_ranges(with_codec(charter, options.codec or "int8"))


def _with_noise(charter: Charter, options: RunOptions) -> Charter:
    """The least noise with which the budget lasts the run. It is public, so it must not follow a member's records."""
    from peers.privacy.account import Charge, epsilon_of, require_opacus
    from peers.privacy.examples import sample_rate

    require_opacus()
    rate, steps = sample_rate(PLANNED_RECORDS, BATCH_RECORDS), (options.rounds or 0) * charter.training.inner_steps
    low, high = _MIN_NOISE, MAX_NOISE
    while high > 1.01 * low:
        noise = round(math.sqrt(low * high), 3)
        spent = epsilon_of([Charge(noise, rate, steps)], charter.privacy.delta)
        low, high = (noise, high) if spent > options.epsilon else (low, noise)
    return replace(charter, privacy=replace(charter.privacy, epsilon=options.epsilon, noise_multiplier=high))
