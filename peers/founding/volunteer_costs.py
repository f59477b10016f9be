"""Keeps what a lone founder's run costs its PCs in proportion to what the model gains.

A round's traffic and writes do not depend on its length, so longer rounds are cheaper. But they leave the run fewer
outer steps, and that costs loss. Rounds are therefore lengthened only in runs with very many outer steps, or to meet
the founder's budget. A swarm that would use up its tokens in few outer steps gets shorter rounds instead, as far as the
servers can carry them. The rounds of a short run are also extended while its peers are slower than expected, which
leaves it the planned number of outer steps.
"""

import math

from msgspec.structs import replace

from peers.founding import throughput
from peers.founding.claims import with_bounded_claims
from peers.founding.hyperparameters import MIN_ROUND_S, TINY_MODEL_PARAMETERS, round_to_two_digits
from peers.founding.options import RunOptions
from peers.founding.presets import MIN_INNER_STEPS, Preset, served_round_seconds
from peers.founding.resting import preset_with_rest
from peers.founding.useful_size import AMPLE_OUTER_STEPS, NOTABLE_GAIN, predict_speed_up
from peers.machine.quote import Quote, quote_typical_pc
from peers.terminal.figures import format_count, format_size
from swarm.charter.manifest import MAX_USUAL_ROUND_S, Charter
from swarm.charter.needs import with_needs
from swarm.charter.rules import MAX_ROUND_S
from swarm.errors import UsageError

_MIN_GAMING_GPU_STEPS = 2
"""The fewest steps of a gaming GPU in a round, so that it takes part in every round of a faster swarm."""
_MAX_STEPS_BETWEEN_SYNCS = 128
"""Replicas drift apart between two syncs, however many outer steps the run has."""
_BUDGET_SEARCH_FACTOR = 1.1


def preset_for_volunteers(preset: Preset) -> Preset:
    """Return a preset like the given one, with fitted rounds and a rest after the plan, unless it is for clusters."""

    def complete(draft: Charter, options: RunOptions) -> Charter:
        charter = preset_with_rest(preset).complete(draft, options)
        if throughput.is_for_clusters(charter.model, options):
            if options.monthly_gb:
                raise UsageError("--monthly-gb plans for PCs, and this run is for clusters: leave it out")
            return charter
        charter = _with_longest_useful_rounds(charter, options)
        if options.monthly_gb:
            charter = _within_budget(charter, options, options.monthly_gb * 1e9)
        return with_needs(_with_min_round_tokens(charter, options))

    return preset._replace(complete=complete)


def quote_volunteer(charter: Charter, options: RunOptions) -> Quote:
    """Return the costs of a typical PC in the swarm that the founder expects."""
    trainers = math.ceil(throughput.peers_at_once(options))
    return quote_typical_pc(charter, trainers, throughput.tokens_per_s(charter, options))


def describe_daily_traffic(quote: Quote, options: RunOptions) -> str:
    """Return a day's traffic of a PC behind NAT, and of the servers if they exchange as much with every PC."""
    of_pc = format_size(quote.daily_traffic_bytes)
    of_servers = format_size(throughput.peers_at_once(options) * quote.daily_traffic_bytes)
    return f"{of_pc} a day for a PC behind NAT, and about {of_servers} for the servers"


def budget_warnings(charter: Charter, options: RunOptions) -> list[str]:
    """Return a warning if a run with a budget has rounds so long that they may cost loss."""
    if not options.monthly_gb or charter.training.round_seconds <= _longest_useful_round_s(charter, options):
        return []
    outer_steps = max(1, round(_training_s(charter, options) / throughput.pass_seconds(charter, options)))
    return [
        f"within --monthly-gb the run makes about {format_count(outer_steps, 'outer step')}. Fewer outer steps cost "
        "loss: compare with a plan without the budget (docs/guides/models.md, Costs for volunteers)"
    ]


def _training_s(charter: Charter, options: RunOptions) -> float:
    """Return the time until the expected swarm has trained on the planned tokens, or the run expires."""
    planned_s = charter.lr_decay.tokens / throughput.tokens_per_s(charter, options)
    return min(planned_s, charter.run.expires - charter.run.created)


def _longest_useful_round_s(charter: Charter, options: RunOptions) -> float:
    """Return the longest round that is expected to cost little progress."""
    for_outer_steps_s = _training_s(charter, options) / AMPLE_OUTER_STEPS
    for_drift_s = _MAX_STEPS_BETWEEN_SYNCS * throughput.planned_step_seconds(charter, options)
    return round_to_two_digits(min(for_outer_steps_s, for_drift_s) / charter.training.fragments)


def _keeps_round_length(charter: Charter, options: RunOptions) -> bool:
    """Return whether the founder has set the length of a round, or is trying out a toy model."""
    is_toy = charter.model.all_parameters < TINY_MODEL_PARAMETERS
    return bool(options.round_seconds or options.inner_steps or is_toy)


def _with_min_round_tokens(charter: Charter, options: RunOptions) -> Charter:
    """Return the draft with rounds that slow peers extend. A quote for a month holds at any speed without that."""
    if _keeps_round_length(charter, options) or quote_volunteer(charter, options).run_s is None:
        return charter
    expected_tokens = int(throughput.tokens_per_s(charter, options) * charter.training.round_seconds)
    training = replace(charter.training, min_round_tokens=min(expected_tokens, charter.lr_decay.tokens))
    return replace(charter, training=training)


def _with_longest_useful_rounds(charter: Charter, options: RunOptions) -> Charter:
    """Return the draft with the longest rounds that cost little progress, or as near to those as it is worth going."""
    if _keeps_round_length(charter, options):
        return charter
    usual_s = charter.training.round_seconds
    useful_s = _longest_useful_round_s(charter, options)
    if useful_s >= usual_s:
        return _with_round_seconds(charter, options, max(usual_s, min(MAX_USUAL_ROUND_S, useful_s)))

    # Shorter rounds cost every PC more traffic, so they have to make the run notably faster.
    shortened = _with_shorter_rounds(charter, options, useful_s)
    usual_speed_up = predict_speed_up(charter, options)
    shortened_speed_up = predict_speed_up(shortened, options)
    if usual_speed_up and shortened_speed_up and shortened_speed_up >= NOTABLE_GAIN * usual_speed_up:
        return shortened
    return charter


def _with_shorter_rounds(charter: Charter, options: RunOptions, wanted_s: float) -> Charter:
    """Return the draft with rounds as near to `wanted_s` as the servers, the PCs' links and their steps allow."""
    training = charter.training
    step_s = throughput.planned_step_seconds(charter, options)
    steps_s = max(
        MIN_INNER_STEPS * step_s / training.fragments, _MIN_GAMING_GPU_STEPS * throughput.step_seconds(charter)
    )
    shortest_s = max(MIN_ROUND_S, round_to_two_digits(steps_s), served_round_seconds(charter, options))
    round_s = min(training.round_seconds, max(wanted_s, shortest_s))

    fitting_steps = max(training.fragments, round(round_s * training.fragments / step_s))
    training = replace(training, inner_steps=min(training.inner_steps, fitting_steps))
    return _with_round_seconds(replace(charter, training=training), options, round_s)


def _within_budget(charter: Charter, options: RunOptions, budget_bytes: float) -> Charter:
    """Return the draft with rounds just long enough for a typical PC's traffic to fit into a monthly budget.

    Raises:
        UsageError: No length of a round is enough.
    """
    # Every fragment must still be averaged once.
    max_round_s = min(MAX_ROUND_S, _training_s(charter, options) / charter.training.fragments)
    while True:
        traffic_bytes = quote_volunteer(charter, options).traffic_bytes
        if traffic_bytes <= budget_bytes:
            return charter
        longer_s = round_to_two_digits(_BUDGET_SEARCH_FACTOR * charter.training.round_seconds)
        if longer_s > max_round_s:
            raise UsageError(
                f"even the longest rounds cost a PC {format_size(traffic_bytes)} of traffic: raise --monthly-gb, or "
                "take a smaller model"
            )
        charter = _with_round_seconds(charter, options, longer_s)


def _with_round_seconds(charter: Charter, options: RunOptions, round_s: float) -> Charter:
    training = replace(charter.training, round_seconds=round_s)
    return with_bounded_claims(replace(charter, training=training), options)
