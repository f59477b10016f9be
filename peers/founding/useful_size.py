"""Predicts a swarm's speed-up over one of its peers, and the size beyond which more peers add little.

Every peer after the first costs all of them a little progress, as in Amdahl's law:

    speed-up = peers / (1 + (peers - 1) x (step's tokens / critical batch size + 2 / sqrt(outer steps)))

The first term is the price of a larger batch, which data-parallel training pays too (arXiv 1812.06162). The second is
the price of training apart between two syncs. Its form and its factor are fitted to the four long runs of today's
recipe in `tapestry bench scaling`, which have 31,904 parameters, 8 or 32 peers, and 120 to 3,840 outer steps. Anything
else is an extrapolation. Those runs train a new model with the adaptive outer step, so other runs get no prediction.

For the settings of MuLoCo (arXiv 2505.23725), the formula is pessimistic: there, 16 peers keep about 70 % of their
compute from 150 M to 3.1 B parameters, as calculated from the paper's losses and a power law through its baselines.
"""

import math
from typing import Literal

import msgspec

from peers.founding import throughput
from peers.founding.hyperparameters import (
    TINY_MODEL_PARAMETERS,
    TOKENS_PER_PARAMETER,
    continued_tokens,
    is_long_continuation,
    round_to_two_digits,
)
from peers.founding.options import RunOptions
from peers.machine.accelerator import GPU_TFLOPS
from peers.terminal.figures import format_count
from swarm.charter.manifest import Charter, Nesterov

MIN_OUTER_STEPS = 20
"""The fewest outer steps for each fragment. With fewer, replicas train apart for too much of the run."""
AMPLE_OUTER_STEPS = 4000
"""In `tapestry bench scaling`, 120 outer steps cost 1.7 % of loss against 480, and those only 1 % against 3,840.

No run had more, so further ones are not expected to gain anything.
"""
MAX_STUDIED = 128
"""The number of replicas in the largest published study of DiLoCo."""
NOTABLE_GAIN = 1.1
"""A speed-up must grow by this factor to be worth more peers or more traffic. Seeds differ by nearly as much."""
_RARE_AVERAGING_FACTOR = 1.5
"""A plan averages too rarely if ample outer steps would raise its speed-up by this factor."""
_FEW_OUTER_STEPS = 1000
"""For 50 peers that train a new model, that factor is reached at about this many outer steps."""
_DRIFT_FACTOR = 2.0
_SIZE_SEARCH_FACTOR = 1.05

# The critical batch size is a power law of the fewest tokens that reach a loss (arXiv 2505.13738, figure 1).
_CRITICAL_BATCH_FACTOR = 0.0471 * 2048
_CRITICAL_BATCH_EXPONENT = 0.462
_MAX_TOKENS_PER_PARAMETER = 1280
"""That law was fitted up to here. Without a corpus, `found` plans millions of tokens for each parameter of a toy."""


class UsefulSize(msgspec.Struct, frozen=True, kw_only=True):
    """The predicted limits of a swarm's size, counted in machines that train at the same time, and its speed-up."""

    gpus: int
    """The gaming GPUs from which twice as many add little, and at least one. It never exceeds the two limits below."""
    cause: Literal["critical_batch", "outer_steps"]
    """What holds a swarm of that size back most."""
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
    outer_steps: int | None = None
    """How often the expected swarm averages each parameter."""
    speed_up: float | None = None
    """The expected swarm's speed-up over one of its peers, or None if nothing that was simulated resembles the run."""


def fitted_speed_up(peers: float, outer_steps: float, step_tokens: int, run_tokens: int) -> float:
    """Return the result of the formula above for equal peers that never wait."""
    batch_cost = step_tokens / _critical_batch_tokens(run_tokens)
    # In a run of very few outer steps, the formula would fall below what one peer does alone.
    return max(1.0, peers / (1 + (peers - 1) * (batch_cost + _drift_cost(outer_steps))))


def _drift_cost(outer_steps: float) -> float:
    return _DRIFT_FACTOR / math.sqrt(min(outer_steps, AMPLE_OUTER_STEPS))


def _critical_batch_tokens(run_tokens: int) -> float:
    # At the critical batch size, a run needs twice the fewest possible tokens (arXiv 1812.06162).
    return _CRITICAL_BATCH_FACTOR * (run_tokens / 2) ** _CRITICAL_BATCH_EXPONENT


class Forecast:
    """Predicts how a charter's plan would go with any number of peers that have the expected speed and links."""

    def __init__(self, charter: Charter, options: RunOptions) -> None:
        """A run without planned tokens is assumed to be compute-optimal."""
        parameters = charter.model.all_parameters
        planned_tokens = charter.lr_decay.tokens or TOKENS_PER_PARAMETER * parameters
        self.tokens = min(planned_tokens, _MAX_TOKENS_PER_PARAMETER * parameters)
        """The planned tokens, as far as the law of the critical batch size covers them."""
        self.step_tokens = charter.training.batch_size * charter.training.sequence_length

        # A *pass* is one round for each fragment, and so one outer step for every parameter.
        pass_s = throughput.pass_seconds(charter, options)
        self._computing_share = 1 - throughput.waiting_share(charter, options)
        steps = pass_s * self._computing_share / throughput.planned_step_seconds(charter, options)
        self.pass_tokens = max(1.0, steps) * self.step_tokens
        """The tokens of one peer in a pass."""
        self._passes_of_one_peer = planned_tokens / self.pass_tokens
        self._passes_until_expiry = (charter.run.expires - charter.run.created) / pass_s

    def outer_steps(self, peers: float) -> int:
        """Return how often this many peers average each parameter before the tokens or the days run out."""
        return max(1, round(min(self._passes_of_one_peer / peers, self._passes_until_expiry)))

    def speed_up(self, peers: float, outer_steps: int | None = None) -> float:
        """Return the speed-up of this many peers over one, with the plan's outer steps unless others are given."""
        outer_steps = outer_steps or self.outer_steps(peers)
        return self._computing_share * fitted_speed_up(peers, outer_steps, self.step_tokens, self.tokens)

    def useful_peers(self) -> int:
        """Return about the smallest swarm that gains little from twice as many peers."""
        peers = 1
        while self.speed_up(2 * peers) >= NOTABLE_GAIN * self.speed_up(peers):
            peers = math.ceil(_SIZE_SEARCH_FACTOR * peers)
        return peers


def is_predictable(charter: Charter) -> bool:
    """Return whether the run trains as those do to which the formula is fitted."""
    is_adaptive = isinstance(charter.outer, Nesterov) and charter.outer.schedule == "adaptive"
    return is_adaptive and not charter.model.checkpoint_digest


def predict_speed_up(charter: Charter, options: RunOptions) -> float | None:
    """Return the expected swarm's speed-up over one of its peers, or None if there is no basis for a prediction."""
    if not is_predictable(charter) or options.is_speed_unknown:
        return None
    return Forecast(charter, options).speed_up(throughput.peers_at_once(options))


def predict_useful_size(charter: Charter, options: RunOptions | None = None) -> UsefulSize:
    """Return the limits and the speed-up for a charter. Without options, the swarm is the usual one of gaming PCs."""
    options = options or RunOptions()
    training = charter.training
    forecast = Forecast(charter, options)
    critical_tokens = _critical_batch_tokens(forecast.tokens)
    batch_limit = critical_tokens / forecast.step_tokens

    min_round_steps = 1 if training.due == "seconds" else training.round_steps
    round_s = max(training.round_seconds, min_round_steps * throughput.step_seconds(charter))
    run_gpu_s = throughput.gpu_seconds(charter.model.all_parameters, forecast.tokens)
    outer_steps_limit = run_gpu_s / (MIN_OUTER_STEPS * training.fragments * round_s)

    limit = min(batch_limit, outer_steps_limit)
    is_batch_the_cause = batch_limit <= outer_steps_limit
    speed_up = predict_speed_up(charter, options)
    if speed_up is not None:
        useful_peers = forecast.useful_peers()
        gpus_per_peer = (options.tflops or GPU_TFLOPS) / GPU_TFLOPS
        limit = min(limit, useful_peers * gpus_per_peer)
        is_batch_the_cause = 1 / batch_limit >= _drift_cost(forecast.outer_steps(useful_peers))

    gpus = max(1, int(round_to_two_digits(limit)))
    return UsefulSize(
        gpus=gpus,
        cause="critical_batch" if is_batch_the_cause else "outer_steps",
        tokens=forecast.tokens,
        is_cut=forecast.tokens < charter.lr_decay.tokens,
        critical_batch_tokens=int(round_to_two_digits(critical_tokens)),
        peers_by_batch=round_to_two_digits(batch_limit),
        gpus_by_outer_steps=round_to_two_digits(outer_steps_limit),
        is_beyond_studies=gpus > MAX_STUDIED,
        outer_steps=None if options.is_speed_unknown else forecast.outer_steps(throughput.peers_at_once(options)),
        speed_up=None if speed_up is None else round_to_two_digits(speed_up),
    )


def format_speed_up(charter: Charter, options: RunOptions) -> list[str]:
    """Return the lines of `found --verbose` on the speed-up and what it rests on. A lone peer gets none."""
    peers = throughput.peers_at_once(options)
    if peers == 1 or options.is_speed_unknown:
        return []
    forecast = Forecast(charter, options)
    outer_steps = format_count(forecast.outer_steps(peers), "outer step")
    if not is_predictable(charter):
        return [f"the plan has {outer_steps}; a speed-up is predicted only for new models with the usual outer step"]

    critical_batches = peers * forecast.pass_tokens / _critical_batch_tokens(forecast.tokens)
    return [
        f"predicted speed-up over one peer: {_format_factor(forecast.speed_up(peers))}, with {outer_steps}; "
        f"twice the peers would reach {_format_factor(forecast.speed_up(2 * peers))}",
        "  this is no measurement, but a formula fitted to four simulated runs of 31,904 parameters with 8 or 32 peers",
        f"  two syncs are {_format_factor(critical_batches)} critical batches apart; far more than 3 may cost "
        "more than predicted (docs/guides/models.md, Expected speed-up)",
    ]


def speed_up_warnings(charter: Charter, options: RunOptions) -> list[str]:
    """Return warnings if the swarm that the founder has described averages too rarely, or is as large as is useful."""
    speed_up = predict_speed_up(charter, options)
    peers = options.peers or 1
    if peers == 1 or charter.model.all_parameters < TINY_MODEL_PARAMETERS:
        return []
    if speed_up is None:
        return _continuation_warnings(charter, options, peers)

    forecast = Forecast(charter, options)
    warnings: list[str] = []
    ample_speed_up = forecast.speed_up(peers, AMPLE_OUTER_STEPS)
    if ample_speed_up >= _RARE_AVERAGING_FACTOR * speed_up:
        warnings.append(
            f"the plan averages too rarely: with {AMPLE_OUTER_STEPS:,} outer steps instead of "
            f"{forecast.outer_steps(peers):,}, the predicted speed-up would be {_format_factor(ample_speed_up)} "
            f"instead of {_format_factor(speed_up)}. Plan more tokens, or shorter rounds if the links can carry them"
        )

    useful_peers = forecast.useful_peers()
    if peers >= useful_peers and not options.invites_members:
        warnings.append(
            f"more volunteers would add little: from about {format_count(useful_peers, 'peer')} on, twice as many "
            "raise the predicted speed-up by less than a tenth. A larger swarm needs more tokens"
        )
    return warnings


def _continuation_warnings(charter: Charter, options: RunOptions, peers: int) -> list[str]:
    """Return a warning if a long continuation averages far more rarely than a new model should."""
    if options.is_speed_unknown or not is_long_continuation(charter.model, continued_tokens(charter, options)):
        return []
    outer_steps = Forecast(charter, options).outer_steps(peers)
    if outer_steps >= _FEW_OUTER_STEPS:
        return []
    return [
        f"the plan may average too rarely: it has {format_count(outer_steps, 'outer step')}, and new models gain from "
        f"up to {AMPLE_OUTER_STEPS:,}. Plan more tokens, or shorter rounds if the links can carry them"
    ]


def _format_factor(factor: float) -> str:
    return f"{round_to_two_digits(factor):,g}"
