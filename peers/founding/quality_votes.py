"""Decides whether the members of a new run vote on the held-out loss of every new base, and explains that decision.

These *quality votes* are the only check on what a member hides under its mask, but each one interrupts its trainer. The
charter only asks for them. A member's own policy decides whether it has text to score, and whether its vote may leave.
"""

from msgspec.structs import replace

from peers.founding import throughput
from peers.founding.options import RunOptions
from swarm.charter.manifest import Charter, QualityVotes

MAX_IDLE_SHARE = 0.05
"""Votes are off if scoring and waiting together would take this share of a trainer's time."""
SCORED_BYTES = 65_536
"""The most text that the built-in trainer scores for a vote, as in `peers.models.scoring`."""
_BYTES_PER_TOKEN = 3
_FORWARD_SHARE = 1 / 3
"""The cost of scoring a token, as a share of that of training on it."""
_LOAD_S_PER_PARAMETER = 2e-9
"""The assumed time to copy a trainer's weights to the host, load the candidate, and restore the weights."""
_CLUSTER_LOAD_S_PER_PARAMETER = 4e-9
"""The same for a job, which gets the whole candidate in float32 through a folder that is assumed to carry 1 GB/s."""


def with_quality_votes(charter: Charter, options: RunOptions) -> Charter:
    """Return a draft, whose rounds are planned, with quality votes unless there is a reason against them."""
    if _reason_against(charter, options):
        return charter
    return replace(charter, quality=QualityVotes())


def describe_quality_votes(charter: Charter, options: RunOptions) -> str:
    """Return a line for the founder on whether the members vote, and why not."""
    if not isinstance(charter.quality, QualityVotes):
        return f"members do not vote on the held-out loss, {_reason_against(charter, options)}"
    return (
        "members vote on the held-out loss of each new base, and a majority can reject it. Only those vote whose "
        'policy allows it, as the one from `join` does, or has a data set with uses = ["evaluation"]'
    )


def scoring_share(charter: Charter, options: RunOptions) -> float:
    """Return the predicted share of a trainer's time that votes take. Each round's vote loads the whole model."""
    model = charter.model
    training = charter.training
    scored_tokens = SCORED_BYTES / _BYTES_PER_TOKEN if model.tokenizer_digest else SCORED_BYTES
    equivalent_steps = _FORWARD_SHARE * scored_tokens / (training.batch_size * training.sequence_length)
    forward_s = equivalent_steps * throughput.planned_step_seconds(charter, options)

    has_clusters = throughput.is_for_clusters(model, options)
    load_s = model.parameters * (_CLUSTER_LOAD_S_PER_PARAMETER if has_clusters else _LOAD_S_PER_PARAMETER)
    vote_s = forward_s + load_s
    round_s = throughput.pass_seconds(charter, options) / training.fragments
    return vote_s / (round_s + vote_s)


def _reason_against(charter: Charter, options: RunOptions) -> str:
    """Return why the run should have no quality votes, as the end of a sentence, or "" if it should have them."""
    if options.votes is not None:
        return "" if options.votes else "as --no-votes asks"
    if options.epsilon:
        return "because the privacy budget would not cover their votes; --votes overrides that"
    if not charter.model.config_json:
        return "because the cost of scoring your own model is unknown; give --votes if its loop calls score_with"

    idle_share = scoring_share(charter, options) + throughput.waiting_share(charter, options)
    if idle_share >= MAX_IDLE_SHARE:
        return f"because scoring and waiting would take about {idle_share:.0%} of their time; --votes overrides that"
    return ""
