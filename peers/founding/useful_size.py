"""Two upper bounds on the useful size of a swarm, for the released field `enough` of `--json`. Pure.

No command prints them. The cost of averaging is in neither, and `tapestry bench scaling` loses most of each further
peer long before them.

Larger models do not close that gap. In MuLoCo (arXiv 2505.23725), 16 peers keep about 70 % of their compute from 150 M
to 3.1 B parameters, as calculated from the paper's losses and a power law through its baselines.
"""

from typing import Literal

import msgspec

from peers.founding.hyperparameters import TOKENS_PER_PARAMETER, gpu_seconds, round_to_two_digits, step_seconds
from swarm.charter.manifest import Charter

MIN_OUTER_STEPS = 20
"""Of each fragment. With fewer, replicas train apart for too much of the run."""
MAX_STUDIED = 128
"""Replicas in the largest published study of DiLoCo."""
_CRITICAL_TOKENS, _EXPONENT = 0.0471 * 2048, 0.462
"""The critical batch size as a power of the least tokens that reach a loss (arXiv 2505.13738, figure 1)."""
_MAX_TOKENS_A_PARAMETER = 1280
"""That law was fitted up to here. Without a corpus, `found` plans millions of tokens for each parameter of a toy."""


class UsefulSize(msgspec.Struct, frozen=True, kw_only=True):
    """Sizes of swarms count the machines that train at the same time."""

    gpus: int
    """The smaller limit in gaming GPUs, and at least one."""
    cause: Literal["critical_batch", "outer_steps"]
    tokens: int
    """The length of the run that the prediction takes."""
    is_cut: bool
    """Whether the run plans more tokens for each parameter than the law covers."""
    critical_batch_tokens: int
    peers_by_batch: float
    """Peers whose steps together make the critical batch size. A faster peer makes more steps, not larger ones."""
    gpus_by_outer_steps: float
    """Gaming GPUs that use up the tokens in `MIN_OUTER_STEPS`."""
    is_beyond_studies: bool


def predict_useful_size(charter: Charter) -> UsefulSize:
    """The limits of a charter. Without planned tokens, the run is compute-optimal."""
    training, parameters = charter.training, charter.model.all_parameters
    tokens = min(charter.lr_decay.tokens or TOKENS_PER_PARAMETER * parameters, _MAX_TOKENS_A_PARAMETER * parameters)
    # At the critical batch size a run needs twice the least tokens (arXiv 1812.06162).
    critical_tokens = _CRITICAL_TOKENS * (tokens / 2) ** _EXPONENT
    by_batch = critical_tokens / (training.batch_size * training.sequence_length)
    least_steps = 1 if training.due == "seconds" else training.round_steps
    round_s = max(training.round_seconds, least_steps * step_seconds(charter))
    by_outer_steps = gpu_seconds(parameters, tokens) / (MIN_OUTER_STEPS * training.fragments * round_s)
    gpus = max(1, int(round_to_two_digits(min(by_batch, by_outer_steps))))
    return UsefulSize(
        gpus=gpus,
        cause="critical_batch" if by_batch <= by_outer_steps else "outer_steps",
        tokens=tokens,
        is_cut=tokens < charter.lr_decay.tokens,
        critical_batch_tokens=int(round_to_two_digits(critical_tokens)),
        peers_by_batch=round_to_two_digits(by_batch),
        gpus_by_outer_steps=round_to_two_digits(by_outer_steps),
        is_beyond_studies=gpus > MAX_STUDIED,
    )
