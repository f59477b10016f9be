"""Chooses the rounds of a run whose peers are clusters, and explains what limits them.

A *pass* is one round for each fragment, so it averages every parameter once. It should hold about 100 inner steps, but
lasts longer if the link or the node's processor cannot move the model in that time. All times are predictions.
"""

import math
from typing import Any

from msgspec.structs import replace

from peers.founding.hyperparameters import MIN_ROUND_S, round_to_two_digits
from peers.founding.options import RunOptions
from peers.founding.pacing import fragments_by_size, with_codec
from peers.founding.throughput import (
    NODE_CORES,
    SYNC_HEADROOM,
    USUAL_CLUSTERS,
    active_parameters,
    link_seconds,
    node_seconds,
    pass_seconds,
    planned_step_seconds,
    sync_seconds,
)
from peers.terminal.figures import format_count, format_duration
from swarm.charter.manifest import Charter, Deadlines, Reduce
from swarm.charter.rules import MAX_INNER_STEPS, MAX_ROUND_S, MIN_CHUNKS_PER_FRAGMENT
from swarm.charter.sizes import part_bytes

MAX_CHUNK_ELEMENTS = 2**22
_CHUNKS_PER_OWNER = 4
_PASS_STEPS = 100
_SLOWEST_SHARE = 0.5
"""The deadlines of a round allow for a link that has only this fraction of the stated rate."""
_LIMIT_EXPLANATIONS = {
    "steps": "link and node keep up with the steps",
    "link": "the link limits how often members sync: give its true rate with --link-mbit",
    "node": "the node limits how often members sync, so a faster link would not help",
}


def with_cluster_rounds(charter: Charter, options: RunOptions) -> Charter:
    """Return the unsigned charter with its chunks, fragments, codec, steps, round length and deadlines.

    Its batch size must have been chosen already, because the time of a step depends on it.
    """
    step_s = planned_step_seconds(charter, options)
    fragments = min(fragments_by_size(charter), options.inner_steps or MAX_INNER_STEPS)
    wanted_elements = chunk_elements(charter.model.parameters // fragments, options.peers or USUAL_CLUSTERS)
    reduce = replace(charter.reduce, chunk_elements=max(wanted_elements, charter.reduce.chunk_elements))
    charter = replace(charter, reduce=reduce)

    wanted_round_steps = max(1, round((options.inner_steps or _PASS_STEPS) / fragments))
    round_s = options.round_seconds or step_s * wanted_round_steps

    # Fall back to two-bit updates if the link is slower than both the node and the steps.
    charter = with_codec(charter, options.codec or "int8")
    link_budget_s = max(node_seconds(charter, options), round_s * fragments / SYNC_HEADROOM)
    is_link_slow = link_seconds(charter, options) > link_budget_s
    if is_link_slow and not (options.codec or options.is_secure or options.rounds):
        charter = with_codec(charter, "int2")

    # Lengthen the round, in whole steps, until link and node can keep up.
    if not options.round_seconds:
        min_round_s = max(MIN_ROUND_S, SYNC_HEADROOM * sync_seconds(charter, options) / fragments)
        round_s = min(MAX_ROUND_S, max(round_s, step_s * math.ceil(min_round_s / step_s)))
    round_steps = min(max(1, round(round_s / step_s)), MAX_INNER_STEPS // fragments)

    training = replace(
        charter.training,
        fragments=fragments,
        fragment_layout="contiguous",
        inner_steps=options.inner_steps or round_steps * fragments,
        round_seconds=options.round_seconds or float(math.ceil(round_s)),
    )
    return replace(charter, training=training, deadlines=_deadlines(charter, options))


def _deadlines(charter: Charter, options: RunOptions) -> Deadlines:
    link_bps = options.link_mbit * 1e6
    # The rate at which a node's processor can produce an update. It cannot fill any link faster than this.
    node_bps = 8 * part_bytes(charter.reduce) * charter.model.parameters / node_seconds(charter, options)
    return Deadlines(
        slowest_bps=int(round_to_two_digits(min(_SLOWEST_SHARE * link_bps, node_bps))),
        fastest_bps=max(Deadlines().fastest_bps, int(link_bps)),
    )


def chunk_elements(round_elements: int, peers: float) -> int:
    """Return the largest chunk size at which each peer still owns a few chunks.

    Large chunks are cheaper, because every chunk has its own signatures, frames and ledger lines.
    """
    elements = Reduce().chunk_elements
    min_chunks = max(MIN_CHUNKS_PER_FRAGMENT, _CHUNKS_PER_OWNER * peers)
    while elements < MAX_CHUNK_ELEMENTS and round_elements >= 2 * elements * min_chunks:
        elements *= 2
    return elements


def predict_pass(charter: Charter, options: RunOptions) -> dict[str, Any]:
    """Return the predicted times of a pass, and what limits it, as fields for `--json`."""
    training = charter.training
    step_s = planned_step_seconds(charter, options)
    link_s = link_seconds(charter, options)
    node_s = node_seconds(charter, options)
    sync_s = max(link_s, node_s)

    if options.round_seconds:
        wanted_s = options.round_seconds * training.fragments
    else:
        wanted_s = (options.inner_steps or _PASS_STEPS) * step_s

    if SYNC_HEADROOM * sync_s <= wanted_s:
        limit = "steps"
    elif link_s > node_s:
        limit = "link"
    else:
        limit = "node"

    return {
        "fragments": training.fragments,
        "active_parameters": active_parameters(charter.model),
        "step_s": step_s,
        "pass_s": pass_seconds(charter, options),
        "link_s": link_s,
        "node_s": node_s,
        "limit": limit,
    }


def format_prediction(charter: Charter, options: RunOptions) -> list[str]:
    """Return the prediction of `predict_pass` as lines for people."""
    prediction = predict_pass(charter, options)
    fragments = format_count(prediction["fragments"], "fragment")
    pass_time = format_duration(prediction["pass_s"])
    link_time = format_duration(prediction["link_s"])
    node_time = format_duration(prediction["node_s"])
    return [
        "predicted for clusters; no real cluster has run it:",
        f"  a step takes {prediction['step_s']:.3g} s, with {prediction['active_parameters']:,} active parameters",
        f"  a pass over {fragments} takes {pass_time}: the link needs "
        f"{link_time} of it, and a node with {NODE_CORES} cores {node_time}",
        f"  {_LIMIT_EXPLANATIONS[prediction['limit']]}",
    ]


def round_warnings(charter: Charter, options: RunOptions) -> list[str]:
    """Return warnings about typed values that do not suit the rounds of clusters."""
    from swarm.storage.tokens import count_tokens as tokens_on_record  # imports numpy

    training = charter.training
    warnings: list[str] = []
    needed_s = sync_seconds(charter, options) / training.fragments
    if 0 < training.round_seconds < needed_s:
        warnings.append(f"link and node need rounds of {math.ceil(needed_s):,} s: raise --round-seconds")

    steps = int(training.round_seconds / planned_step_seconds(charter, options))
    tokens = steps * training.batch_size * training.sequence_length
    if tokens_on_record(charter, [tokens]) < tokens:
        warnings.append(f"a round holds {steps:,} steps, more than its record counts: raise --inner-steps")
    return warnings
