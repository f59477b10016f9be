"""Predicts the size of a swarm beyond which more peers help little, and names the cause. Pure.

Both limits are upper bounds: the cost of averaging many replicas is in neither. docs/models.md has the sources.
"""

from typing import Literal

import msgspec

from peers.founding.recipe import TOKENS_A_PARAMETER, gpu_seconds, rounded, step_seconds
from peers.terminal.figures import counted
from swarm.charter.manifest import Charter

LEAST_OUTER_STEPS = 20
"""Of each fragment. With fewer, replicas train apart for too much of the run."""
MOST_STUDIED = 128
"""Replicas in the largest published study of DiLoCo."""
_MOST_MEASURED = 8
"""In `tapestry bench scaling`, four times as many peers add only a quarter to the worth."""
_CRITICAL_TOKENS, _EXPONENT = 0.0471 * 2048, 0.462
"""The critical batch size as a power of the least tokens that reach a loss (arXiv 2505.13738, figure 1)."""
_MOST_TOKENS_A_PARAMETER = 1280
"""That law was fitted up to here. Without a corpus, `found` plans millions of tokens for each parameter of a toy."""


class Enough(msgspec.Struct, frozen=True, kw_only=True):
    """A prediction. Sizes of swarms count the machines that train at the same time."""

    gpus: int
    """Gaming GPUs beyond which more help little: the smaller limit, and at least one."""
    cause: Literal["critical_batch", "outer_steps"]
    tokens: int
    """The length of the run that the prediction takes."""
    is_cut: bool
    """Whether the run plans more tokens for each parameter than the law covers."""
    critical_batch_tokens: int
    peers_by_batch: float
    """Peers whose steps together make the critical batch size. A faster peer makes more steps, not larger ones."""
    gpus_by_outer_steps: float
    """Gaming GPUs that use up the tokens in `LEAST_OUTER_STEPS`."""
    is_beyond_studies: bool


def predicted(charter: Charter) -> Enough:
    """The limits of a charter. Without planned tokens, the run is compute-optimal."""
    training, parameters = charter.training, charter.model.all_parameters
    tokens = min(charter.lr_decay.tokens or TOKENS_A_PARAMETER * parameters, _MOST_TOKENS_A_PARAMETER * parameters)
    # At the critical batch size a run needs twice the least tokens (arXiv 1812.06162).
    critical_tokens = _CRITICAL_TOKENS * (tokens / 2) ** _EXPONENT
    by_batch = critical_tokens / (training.batch_size * training.sequence_length)
    least_steps = 1 if training.due == "seconds" else training.round_steps
    round_s = max(training.round_seconds, least_steps * step_seconds(charter))
    by_outer_steps = gpu_seconds(parameters, tokens) / (LEAST_OUTER_STEPS * training.fragments * round_s)
    gpus = max(1, int(rounded(min(by_batch, by_outer_steps))))
    return Enough(
        gpus=gpus,
        cause="critical_batch" if by_batch <= by_outer_steps else "outer_steps",
        tokens=tokens,
        is_cut=tokens < charter.lr_decay.tokens,
        critical_batch_tokens=int(rounded(critical_tokens)),
        peers_by_batch=rounded(by_batch),
        gpus_by_outer_steps=rounded(by_outer_steps),
        is_beyond_studies=gpus > MOST_STUDIED,
    )


def in_words(enough: Enough) -> list[str]:
    """The prediction and its cause. They name no option, since two commands print them."""
    if enough.cause == "critical_batch":
        who = "one alone passes" if enough.peers_by_batch < 1 else "together they pass"
        why = f"{who} the critical batch size of {enough.critical_batch_tokens:,} tokens a step"
    else:
        who = "one alone uses" if enough.gpus_by_outer_steps < 1 else "they use"
        what = f"{_MOST_TOKENS_A_PARAMETER:,} tokens a parameter" if enough.is_cut else "the run's tokens"
        why = f"{who} up {what} in fewer than {LEAST_OUTER_STEPS} outer steps a fragment"
    said = [f"predicted: more peers help little beyond {counted(enough.gpus, 'gaming GPU')} at once: {why}"]
    if enough.gpus > _MOST_MEASURED:
        said.append(
            f"  that is an upper bound: a tiny model gains little beyond {_MOST_MEASURED} peers (docs/models.md)"
        )
    if enough.is_beyond_studies:
        said.append(f"  no published study of DiLoCo goes beyond {MOST_STUDIED} peers, so the limit may come sooner")
    return said
