"""Chooses the limits on what peers gain by their claims, for the runs that `tapestry found` starts.

These are the cap on one member's weight, and the planned tokens of a round, of which the learning rate's schedule
counts at most a few times as many (`swarm.chain.token_limit`).

The limits also hold back an honest peer that is much faster than the others. In short simulations of a tiny model, they
cost four members nothing at speeds of 1:4:4:4, and 2.3 % of the loss at 1:1:1:8. Nine volunteers, one of them ten times
as fast as the rest, lost 3.0 %.
"""

import math

from msgspec.structs import replace

from peers.founding.options import RunOptions
from peers.founding.throughput import REFERENCE_PEERS, link_seconds, peer_step_seconds
from swarm.charter.manifest import Charter, SecureSum
from swarm.charter.member_cap import member_cap_percent
from swarm.charter.rules import MAX_RUN_TOKENS


def with_member_cap(charter: Charter) -> Charter:
    """Return the charter with a cap on one member's weight that is at most `member_cap_percent`.

    Secure sums keep their cap. Their weights do not follow claims, and under a lower cap the weights of members with
    several peers would be larger integers than a sum has room for.
    """
    if isinstance(charter.aggregation, SecureSum):
        return charter
    cap_percent = min(charter.weights.cap_percent, member_cap_percent(len(charter.members), charter.quorum.faults))
    return replace(charter, weights=replace(charter.weights, cap_percent=cap_percent))


def with_bounded_claims(charter: Charter, options: RunOptions) -> Charter:
    """Return a finished draft with bounded claims, and with the tokens that its expected swarm makes in a round."""
    # Nothing is known about the speed of a model that members train in loops of their own.
    is_own_model = options.adopt is not None and not charter.model.config_json
    round_tokens = 0 if is_own_model else _planned_round_tokens(charter, options)
    return replace(charter, weights=replace(charter.weights, bounded_claims=True, round_tokens=round_tokens))


def _planned_round_tokens(charter: Charter, options: RunOptions) -> int:
    """Return the tokens of a round in which all expected peers take part, and each makes at least one step."""
    training = charter.training
    members = len(charter.members)
    peers = max(members, options.peers or 0)
    if members <= 1 and not options.peers:
        peers = REFERENCE_PEERS  # they are expected to take turns, but may all be on in the evening
    step_tokens = training.batch_size * training.sequence_length
    if not training.round_seconds:
        return min(peers * training.round_steps * step_tokens, MAX_RUN_TOKENS)

    # A round lasts longer than the charter says if the links need more time.
    round_s = max(training.round_seconds, link_seconds(charter, options) / training.fragments)
    steps = max(1.0, round_s / peer_step_seconds(charter, options))
    # A founder who has typed more tokens than that swarm could make expects a faster one.
    needed_tokens = charter.lr_decay.tokens * round_s / (charter.run.expires - charter.run.created)
    return min(math.ceil(max(peers * steps * step_tokens, needed_tokens)), MAX_RUN_TOKENS)
