"""Chooses the rounds of a run whose peers are clusters, and says what limits them. Pure.

A *pass* is one round for each fragment, so it averages every parameter once. It should hold about 100 inner steps, but
lasts longer if the link or the node's processor cannot move the model in that time. All times are predictions.
"""

import math
from typing import Any

from msgspec.structs import replace

from peers.founding.hyperparameters import (
    MIN_ROUND_S,
    MIN_STEP_S,
    NODE_CORES,
    USUAL_CLUSTERS,
    active_parameters,
    link_seconds,
    node_seconds,
    peer_step_seconds,
    round_to_two_digits,
)
from peers.founding.options import RunOptions
from peers.founding.pacing import fragments_by_size, with_codec
from peers.terminal.figures import format_count, format_duration
from swarm.charter.manifest import Charter, Deadlines, Reduce
from swarm.charter.rules import CHUNKS_A_FRAGMENT, MAX_INNER_STEPS, MAX_ROUND_S
from swarm.charter.sizes import part_bytes

MAX_CHUNK_ELEMENTS = 2**22
_CHUNKS_AN_OWNER = 4
_PASS_STEPS = 100
_SPARE = 1.25
"""Links and nodes also serve newcomers, and rest while a round is formed and voted on."""
_SLOWEST_SHARE = 0.5
"""Rounds wait for a link with this share of the stated rate."""


def with_cluster_rounds(charter: Charter, options: RunOptions) -> Charter:
    """Adds chunks, fragments, codec, inner steps, the round's seconds and deadlines to a charter with a batch."""
    step_s = _step_seconds(charter, options)
    fragments = min(fragments_by_size(charter), options.inner_steps or MAX_INNER_STEPS)
    wanted = chunk_elements(charter.model.parameters // fragments, options.peers or USUAL_CLUSTERS)
    charter = replace(
        charter, reduce=replace(charter.reduce, chunk_elements=max(wanted, charter.reduce.chunk_elements))
    )
    round_s = options.round_seconds or step_s * max(1, round((options.inner_steps or _PASS_STEPS) / fragments))
    charter = with_codec(charter, options.codec or "int8")
    is_slow = link_seconds(charter, options) > max(node_seconds(charter, options), round_s * fragments / _SPARE)
    if is_slow and not (options.codec or options.is_secure or options.rounds):
        charter = with_codec(charter, "int2")
    if not options.round_seconds:
        least_s = max(MIN_ROUND_S, _SPARE * _moving_seconds(charter, options) / fragments)
        round_s = min(MAX_ROUND_S, max(round_s, step_s * math.ceil(least_s / step_s)))
    round_steps = min(max(1, round(round_s / step_s)), MAX_INNER_STEPS // fragments)
    training = replace(
        charter.training,
        fragments=fragments,
        fragment_layout="contiguous",
        inner_steps=options.inner_steps or round_steps * fragments,
        round_seconds=options.round_seconds or float(math.ceil(round_s)),
    )
    link_bps = options.link_mbit * 1e6
    # A node fills no link faster than this.
    node_bps = 8 * part_bytes(charter.reduce) * charter.model.parameters / node_seconds(charter, options)
    deadlines = Deadlines(
        slowest_bps=int(round_to_two_digits(min(_SLOWEST_SHARE * link_bps, node_bps))),
        fastest_bps=max(Deadlines().fastest_bps, int(link_bps)),
    )
    return replace(charter, training=training, deadlines=deadlines)


def chunk_elements(round_elements: int, peers: float) -> int:
    """The largest chunks of which each peer can own a few: signatures, frames and ledger lines are per chunk."""
    elements, least_chunks = Reduce().chunk_elements, max(CHUNKS_A_FRAGMENT, _CHUNKS_AN_OWNER * peers)
    while elements < MAX_CHUNK_ELEMENTS and round_elements >= 2 * elements * least_chunks:
        elements *= 2
    return elements


def predict_pass(charter: Charter, options: RunOptions) -> dict[str, Any]:
    """The predicted pass, for `--json`."""
    training, step_s = charter.training, _step_seconds(charter, options)
    link_s, node_s = link_seconds(charter, options), node_seconds(charter, options)
    steps_s, moving_s = (
        training.round_seconds * training.fragments or training.inner_steps * step_s,
        max(link_s, node_s),
    )
    wanted_s = (options.round_seconds or 0) * training.fragments or (options.inner_steps or _PASS_STEPS) * step_s
    return {
        "fragments": training.fragments,
        "active_parameters": active_parameters(charter.model),
        "step_s": step_s,
        "pass_s": steps_s + moving_s if training.waits else max(steps_s, moving_s),
        "link_s": link_s,
        "node_s": node_s,
        "limit": "steps" if _SPARE * moving_s <= wanted_s else "link" if link_s > node_s else "node",
    }


def format_prediction(charter: Charter, options: RunOptions) -> list[str]:
    """The same in words."""
    plan = predict_pass(charter, options)
    limit = {
        "steps": "link and node keep up with the steps",
        "link": "the link limits how often members sync: give its true rate with --link-mbit",
        "node": "the node limits how often members sync, so a faster link would not help",
    }
    said = [
        "predicted for clusters; no real cluster has run it:",
        f"  a step takes {plan['step_s']:.3g} s, with {plan['active_parameters']:,} active parameters",
        f"  a pass over {format_count(plan['fragments'], 'fragment')} takes {format_duration(plan['pass_s'])}: the link needs "
        f"{format_duration(plan['link_s'])} of it, and a node with {NODE_CORES} cores {format_duration(plan['node_s'])}",
        f"  {limit[plan['limit']]}",
    ]
    if charter.training.waits:
        share = _moving_seconds(charter, options) / plan["pass_s"]
        said.append(f"  jobs wait for rounds {share:.0%} of the time: longer rounds lower that share")
    return said


def round_warnings(charter: Charter, options: RunOptions) -> list[str]:
    """Typed values that do not fit such rounds."""
    from swarm.storage.tokens import counted as on_record  # numpy

    training, found = charter.training, list[str]()
    needed_s = _moving_seconds(charter, options) / training.fragments
    if 0 < training.round_seconds < needed_s:
        found.append(f"link and node need rounds of {math.ceil(needed_s):,} s: raise --round-seconds")
    steps = int(training.round_seconds / _step_seconds(charter, options))
    if on_record(charter, [tokens := steps * training.batch_size * training.sequence_length]) < tokens:
        found.append(f"a round holds {steps:,} steps, more than its record counts: raise --inner-steps")
    return found


def _step_seconds(charter: Charter, options: RunOptions) -> float:
    return max(MIN_STEP_S, peer_step_seconds(charter, options))


def _moving_seconds(charter: Charter, options: RunOptions) -> float:
    return max(link_seconds(charter, options), node_seconds(charter, options))
