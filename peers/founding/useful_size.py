"""Predicts two upper bounds on the useful size of a swarm, for the field `enough` of `tapestry found --json`.

One bound is the critical batch size, and the other is the need for enough outer steps. No command prints them for
people, because neither includes the cost of averaging: in `tapestry bench scaling`, most of each further peer's compute
is lost long before these bounds.

Larger models do not close that gap. In MuLoCo (arXiv 2505.23725), 16 peers keep about 70 % of their compute from 150 M
to 3.1 B parameters, as calculated from the paper's losses and a power law through its baselines.
"""

from typing import Literal

import msgspec

from peers.founding.hyperparameters import TOKENS_PER_PARAMETER, round_to_two_digits
from peers.founding.throughput import gpu_seconds, step_seconds
from swarm.charter.manifest import Charter

MIN_OUTER_STEPS = 20
"""The fewest outer steps for each fragment. With fewer, replicas train apart for too much of the run."""
MAX_STUDIED = 128
"""The number of replicas in the largest published study of DiLoCo."""

# The critical batch size is a power law of the fewest tokens that reach a loss (arXiv 2505.13738, figure 1).
_CRITICAL_BATCH_FACTOR = 0.0471 * 2048
_CRITICAL_BATCH_EXPONENT = 0.462
_MAX_TOKENS_PER_PARAMETER = 1280
"""That law was fitted up to here. Without a corpus, `found` plans millions of tokens for each parameter of a toy."""


class UsefulSize(msgspec.Struct, frozen=True, kw_only=True):
    """The predicted limits of a swarm's size, counted in machines that train at the same time."""

    gpus: int
    """The smaller of the two limits, in gaming GPUs, and at least one."""
    cause: Literal["critical_batch", "outer_steps"]
    """Which limit is the smaller one."""
    tokens: int
    """The length of the run that the prediction assumes."""
    is_cut: bool
    """Whether the run plans more tokens for each parameter than the law covers."""
    critical_batch_tokens: int
    peers_by_batch: float
    """Peers whose steps together make the critical batch size. A faster peer makes more steps, not larger ones."""
    gpus_by_outer_steps: float
    """Gaming GPUs that use up the tokens in `MIN_OUTER_STEPS`."""
    is_beyond_studies: bool


def predict_useful_size(charter: Charter) -> UsefulSize:
    """Return the limits for a charter. A run without planned tokens is assumed to be compute-optimal."""
    training = charter.training
    parameters = charter.model.all_parameters
    planned_tokens = charter.lr_decay.tokens or TOKENS_PER_PARAMETER * parameters
    tokens = min(planned_tokens, _MAX_TOKENS_PER_PARAMETER * parameters)

    # At the critical batch size, a run needs twice the fewest possible tokens (arXiv 1812.06162).
    critical_tokens = _CRITICAL_BATCH_FACTOR * (tokens / 2) ** _CRITICAL_BATCH_EXPONENT
    batch_limit = critical_tokens / (training.batch_size * training.sequence_length)

    min_round_steps = 1 if training.due == "seconds" else training.round_steps
    round_s = max(training.round_seconds, min_round_steps * step_seconds(charter))
    outer_steps_limit = gpu_seconds(parameters, tokens) / (MIN_OUTER_STEPS * training.fragments * round_s)

    gpus = max(1, int(round_to_two_digits(min(batch_limit, outer_steps_limit))))
    return UsefulSize(
        gpus=gpus,
        cause="critical_batch" if batch_limit <= outer_steps_limit else "outer_steps",
        tokens=tokens,
        is_cut=tokens < charter.lr_decay.tokens,
        critical_batch_tokens=int(round_to_two_digits(critical_tokens)),
        peers_by_batch=round_to_two_digits(batch_limit),
        gpus_by_outer_steps=round_to_two_digits(outer_steps_limit),
        is_beyond_studies=gpus > MAX_STUDIED,
    )
