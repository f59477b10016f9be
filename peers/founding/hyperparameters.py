"""Chooses a new run's hyperparameters from the model's size, its origin and the expected swarm.

The values are anchored at a billion parameters and scaled by powers of the size. The number of tokens to plan for also
depends on the speed that `throughput.py` predicts. Nothing here does I/O.

A *draft* is a charter that is still being filled in, and each `with_...` function returns it with some more settings.
`options` holds what the founder typed. A model is either new, pretrained (it has a `checkpoint_digest`), or a LoRA
*adapter* on frozen weights. `model.parameters` counts the trained parameters, and `all_parameters` adds frozen ones.

Every draft begins with the warm-up of `usual_optimizer_settings`. The command's preset (`presets.py`) then either
chooses all hyperparameters anew (`with_hyperparameters`), or keeps the defaults and adjusts only those that do not suit
an adopted model (`with_safe_rate`, `with_adapter_batch`).
"""

import json
import math
from collections.abc import Sequence
from typing import Literal

from msgspec.structs import replace

from peers.founding.options import RunOptions
from peers.founding.throughput import (
    REFERENCE_PEERS,
    is_for_clusters,
    is_for_cpus,
    optimizer_tokens,
    peer_seconds,
    peers_at_once,
    possible_tokens,
    tokens_per_s,
)
from peers.training.rate_schedule import MAX_NEW_MODEL_RATES
from swarm.charter.manifest import WARM_UP_SHARE, AdamW, Charter, Corpus, RateDecay, Recipe, Training
from swarm.charter.model import Model, context_of
from swarm.charter.rules import MAX_BATCH_SEQUENCES, MAX_INNER_STEPS, MAX_RUN_TOKENS

DAY_S = 86_400
SPARE_SHARE = 0.15
"""The share of time that is added to a plan. In `tapestry bench home`, downloads and outages cost 2 to 13 %."""

# The length of a run.
TINY_MODEL_PARAMETERS = 5_000_000
"""Models with fewer parameters are for trying things out on a CPU."""
TOKENS_PER_PARAMETER = 20
"""With fewer tokens, a smaller model would learn more from the same compute."""
MAX_EPOCHS = 4
"""Further repetition of a text teaches little."""
_MAX_EPOCHS_PRETRAINED = 2
_MIN_STEPS = 500
"""A run with few tokens gets smaller batches, so that each peer makes at least this many steps."""

# Steps and rounds.
MIN_ROUND_S = 1.0
_INNER_STEPS = 30
_SWARM_STEP_TOKENS = 2**21
"""The tokens in one step of all peers together, at a billion parameters."""
_SWARM_STEP_TOKENS_PRETRAINED = 2**19
"""The same if PCs train a pretrained model."""
_MAX_STEP_TOKENS = 2**16
"""The limit on one PC's step. A gaming GPU then makes over seven steps in a round, and slower machines still one."""
_ADAPTER_STEP_TOKENS = 2**13
"""A few dozen conversations. Instruction data is small, and larger batches would leave few steps."""
_CLUSTER_STEP_S = 15.0
"""A step of this length gives each GPU of a cluster several sequences of a 70 B model."""
_MAX_CLUSTER_STEP_TOKENS = 2**22
_CPU_STEP_S = 5.0
"""A CPU's step is limited to this time, since Ctrl+C and every round wait for a whole step."""
_MIN_CPU_SEQUENCE_LENGTH = 128
_MAX_OPTIMIZER_SHARE = 1 / 3
"""A tiny model's batch grows until the optimizer takes at most this share of a step."""
_MIN_TINY_INNER_STEPS = 3

# Learning rates at `_ANCHOR_PARAMETERS`, and their upper limits for smaller models.
_ANCHOR_PARAMETERS = 1e9
_NEW_MODEL_RATE = 7e-4
_PRETRAINED_RATE = 3e-5
"""A pretrained model forgets what it knows at the rates that a new one needs."""
_ADAPTER_RATE = 3.4e-4
"""About ten times the pretrained rate. That is 2e-4 at eight billion parameters, as in QLoRA (arXiv 2305.14314)."""
_MAX_ADAPTER_RATE = 1e-3
_WARMUP_STEPS_PER_PEER = 500
_WARMUP_STEPS_PRETRAINED = 100
"""These are the steps of all peers together, because friends may train an adopted model one at a time."""

# Long continuations of a pretrained model. These values follow published recipes, and have not been tried here.
_MIN_LONG_CONTINUATION_TOKENS = 10**9
_MAX_CONTINUATION_RATE_FACTOR = 2.1
"""It is reached at 20 tokens a parameter, and gives 4.8e-5 for 3 B. FineMath continued Llama 3.2 3B so far at 5e-5."""
_LONG_CONTINUATION_LENGTH = 4096
_LONG_CONTINUATION_CLUSTER_LENGTH = 8192
"""A PC gets less, because it must hold the activations of a whole sequence."""


def peak_learning_rate(model: Model, optimizer: str = "adamw", tokens: int = 0) -> float:
    """Return the inner optimizer's peak rate, which falls with the fourth root of the model's size.

    In a long continuation, it also rises with the fourth root of the run's `tokens` (see `continued_tokens`).
    """
    if model.is_adapter:
        anchor_rate = _ADAPTER_RATE
        max_rate = _MAX_ADAPTER_RATE
    elif model.checkpoint_digest:
        anchor_rate = _PRETRAINED_RATE
        max_rate = _PRETRAINED_RATE
    else:
        anchor_rate = _NEW_MODEL_RATE
        max_rate = MAX_NEW_MODEL_RATES[optimizer]

    scaled_rate = anchor_rate * (_ANCHOR_PARAMETERS / model.all_parameters) ** 0.25
    rate = min(max_rate, scaled_rate)
    if is_long_continuation(model, tokens):
        rate *= min(_MAX_CONTINUATION_RATE_FACTOR, (tokens / _long_continuation_tokens(model)) ** 0.25)
    return round_to_two_digits(rate)


def continued_tokens(charter: Charter, options: RunOptions) -> int:
    """Return the planned tokens if the founder or the run's text has set them, and otherwise 0.

    A plan for private text of unknown size only says what the peers could compute, which is no reason to risk more.
    """
    has_new_text = bool(charter.data.main_corpora)
    is_known = bool(options.tokens) or (has_new_text and not options.rounds)
    return charter.lr_decay.tokens if is_known else 0


def is_long_continuation(model: Model, tokens: int) -> bool:
    """Return whether all weights of a pretrained model train for so long that this is pre-training, not tuning."""
    return bool(model.checkpoint_digest) and not model.is_adapter and tokens > _long_continuation_tokens(model)


def _long_continuation_tokens(model: Model) -> int:
    return max(_MIN_LONG_CONTINUATION_TOKENS, model.all_parameters)


def round_to_two_digits(number: float) -> float:
    """Round to two significant digits, since scaling laws and predicted times are not good for more."""
    return float(f"{number:.2g}")


def usual_sequence_length(parameters: int) -> int:
    """Return the tokens per sequence for a model of this size, provided that its context allows them."""
    if parameters < TINY_MODEL_PARAMETERS:
        return Training().sequence_length
    return 1024 if parameters < 1e8 else 2048


def with_hyperparameters(charter: Charter, options: RunOptions) -> Charter:
    """Return a draft, whose model is known, with its rate, warm-up, context, batch, inner steps and decay.

    A value that the founder typed takes precedence, although the warm-up is always limited to a share of the run.
    """
    model = charter.model
    tokens = options.tokens or _planned_tokens(charter, options)
    charter = replace(charter, lr_decay=RateDecay(tokens=tokens))
    known_tokens = continued_tokens(charter, options)
    length = options.sequence_length or _affordable_sequence_length(model, options, known_tokens)
    affordable_batch_size = _affordable_batch_size(charter, options, tokens, length)
    batch_size = options.batch_size or affordable_batch_size

    usual_warmup_steps = _usual_warmup_steps(model)
    wanted_warmup_steps = usual_warmup_steps if options.warmup_steps is None else options.warmup_steps
    max_warmup_steps = int(WARM_UP_SHARE * tokens / (batch_size * length))

    usual_inner_steps = _usual_inner_steps(model, options, batch_size)
    rate = peak_learning_rate(model, charter.training.recipe.optimizer, known_tokens)
    training = replace(
        charter.training,
        sequence_length=length,
        batch_size=batch_size,
        inner_steps=options.inner_steps or usual_inner_steps,
        inner_lr=rate if options.inner_lr is None else options.inner_lr,
        recipe=replace(charter.training.recipe, warmup_steps=min(wanted_warmup_steps, max_warmup_steps)),
    )
    return replace(charter, training=training)


def _is_tiny(model: Model) -> bool:
    return model.all_parameters < TINY_MODEL_PARAMETERS


def with_reachable_tokens(charter: Charter, options: RunOptions) -> Charter:
    """Return the draft with no more planned tokens than fit into the run, given the time that its trainers wait."""
    if options.tokens or not charter.lr_decay.tokens:
        return charter
    run_s = charter.run.expires - charter.run.created
    reachable_tokens = max(1, int(tokens_per_s(charter, options) * run_s))
    return replace(charter, lr_decay=RateDecay(tokens=min(charter.lr_decay.tokens, reachable_tokens)))


def _usual_inner_steps(model: Model, options: RunOptions, batch_size: int) -> int:
    if not _is_tiny(model):
        return _INNER_STEPS
    usual = Training()
    if options.batch_size or batch_size <= usual.batch_size:
        return usual.inner_steps
    # The batch has grown for the optimizer's sake, which must not leave a short run with fewer outer steps.
    return max(_MIN_TINY_INNER_STEPS, usual.inner_steps * usual.batch_size // batch_size)


def _usual_warmup_steps(model: Model) -> int:
    if _is_tiny(model):
        return Training().inner_steps // 5  # a fifth of the first round
    if model.checkpoint_digest:
        return _WARMUP_STEPS_PRETRAINED
    return REFERENCE_PEERS * _WARMUP_STEPS_PER_PEER


def _cpu_step_tokens(model: Model, options: RunOptions) -> float:
    """Return the number of tokens that a CPU gets through in its longest allowed step."""
    return _CPU_STEP_S / peer_seconds(model, 1, options)


def _affordable_sequence_length(model: Model, options: RunOptions, known_tokens: int) -> int:
    """Return the sequence length that suits the run, shortened for CPUs so that two sequences fit into a step."""
    length = _sequence_length_for(model)
    if is_long_continuation(model, known_tokens):  # the model would unlearn what only longer sequences need
        has_clusters = is_for_clusters(model, options)
        wanted_length = _LONG_CONTINUATION_CLUSTER_LENGTH if has_clusters else _LONG_CONTINUATION_LENGTH
        context = context_of(json.loads(model.config_json or "{}"))
        length = min(wanted_length, context or length)
    if not is_for_cpus(options):
        return length
    cpu_length = _floor_power_of_two(_cpu_step_tokens(model, options) / 2)
    return min(length, max(_MIN_CPU_SEQUENCE_LENGTH, cpu_length))


def _affordable_batch_size(charter: Charter, options: RunOptions, run_tokens: int, sequence_length: int) -> int:
    """Return the model's usual batch size, reduced for CPUs to what fits into a step."""
    model = charter.model
    if _is_tiny(model):
        batch_size = _tiny_batch_size(charter, options, run_tokens, sequence_length)
    else:
        batch_size = _batch_size_for(model, options, run_tokens, sequence_length)
    if not is_for_cpus(options):
        return batch_size
    # If the optimizer alone takes longer than a step should, a smaller batch would hardly shorten the step.
    max_step_tokens = max(_cpu_step_tokens(model, options), optimizer_tokens(charter))
    return min(batch_size, _floor_power_of_two(max_step_tokens / sequence_length))


def _tiny_batch_size(charter: Charter, options: RunOptions, run_tokens: int, sequence_length: int) -> int:
    """Return the default batch size, doubled while the optimizer would take much of a step and enough steps remain."""
    wanted_tokens = optimizer_tokens(charter) * (1 - _MAX_OPTIMIZER_SHARE) / _MAX_OPTIMIZER_SHARE
    peer_tokens = run_tokens / peers_at_once(options)
    max_batch_size = min(MAX_BATCH_SEQUENCES, peer_tokens / (_MIN_STEPS * sequence_length))
    batch_size = Training().batch_size
    while batch_size * sequence_length < wanted_tokens and 2 * batch_size <= max_batch_size:
        batch_size *= 2
    return batch_size


def _batch_size_for(model: Model, options: RunOptions, run_tokens: int, sequence_length: int) -> int:
    """Return the sequences in one peer's step: a power of two that grows with the root of the model's size."""
    # Each of the reference peers takes its part of the swarm's step. Only for clusters does that keep growing beyond
    # the anchor's size.
    relative_size = model.all_parameters / _ANCHOR_PARAMETERS
    if is_for_clusters(model, options):
        step_tokens = _SWARM_STEP_TOKENS / REFERENCE_PEERS * math.sqrt(relative_size)
        max_step_tokens = min(_MAX_CLUSTER_STEP_TOKENS, _CLUSTER_STEP_S / peer_seconds(model, 1, options))
    else:
        swarm_step_tokens = _SWARM_STEP_TOKENS_PRETRAINED if model.checkpoint_digest else _SWARM_STEP_TOKENS
        step_tokens = swarm_step_tokens / REFERENCE_PEERS * math.sqrt(min(1.0, relative_size))
        max_step_tokens = _ADAPTER_STEP_TOKENS if model.is_adapter else _MAX_STEP_TOKENS

    sequences = min(step_tokens, max_step_tokens, run_tokens / (REFERENCE_PEERS * _MIN_STEPS)) / sequence_length
    nearest_power_of_two = 2 ** max(0, round(math.log2(sequences)))
    return min(MAX_BATCH_SEQUENCES, nearest_power_of_two)


def _floor_power_of_two(limit: float) -> int:
    return 2 ** max(0, math.floor(math.log2(limit)))


def _sequence_length_for(model: Model) -> int:
    """Return the usual sequence length, or the model's context if that is shorter."""
    usual = usual_sequence_length(model.all_parameters)
    context = context_of(json.loads(model.config_json or "{}"))
    return min(usual, context) if context else usual


def _planned_tokens(charter: Charter, options: RunOptions) -> int:
    """Return as many tokens as the text is good for, but no more than the swarm can train on before the run expires."""
    model = charter.model
    tokens = possible_tokens(charter, options)
    corpora = charter.data.main_corpora  # Replay does not decide the run's length.

    if corpora:
        # A corpus's `share` is its fraction of the training mixture. Stop when the main one has been read often enough.
        main = max(corpora, key=lambda corpus: corpus.share)
        max_epochs = _MAX_EPOCHS_PRETRAINED if model.checkpoint_digest else MAX_EPOCHS
        useful_tokens = max_epochs * main.tokens / main.share
        if _is_tiny(model) and not model.checkpoint_digest:
            # The few pages of a toy model's corpus would otherwise end the run within seconds.
            useful_tokens = max(useful_tokens, TOKENS_PER_PARAMETER * model.all_parameters)
        tokens = min(tokens, useful_tokens)
    elif model.is_adapter:
        # The members' text is unknown, but an adapter can only learn a limited amount.
        tokens = min(tokens, TOKENS_PER_PARAMETER * model.parameters)
    return max(1, min(MAX_RUN_TOKENS, int(tokens)))


def with_spare_days(charter: Charter, options: RunOptions) -> Charter:
    """Return the charter with an expiry late enough for its planned tokens, even if the swarm is a little slow.

    The expiry stays as typed if the founder gave the tokens, or described no swarm.
    """
    if options.tokens or not (options.peers or options.tflops):
        return charter
    training_days = charter.lr_decay.tokens / tokens_per_s(charter, options) / DAY_S
    planned_days = min(options.valid_days, training_days)
    # Rounding to hundredths first keeps a tiny excess from adding a whole day.
    days_with_spare = math.ceil(round((1 + SPARE_SHARE) * planned_days, 2))
    days = max(options.valid_days, days_with_spare)
    return replace(charter, run=replace(charter.run, expires=charter.run.created + days * DAY_S))


def with_safe_rate(charter: Charter, options: RunOptions) -> Charter:
    """Return the draft with the rate and warm-up that suit a pretrained model, unless the founder has set a rate."""
    training = charter.training
    rate = peak_learning_rate(charter.model)

    if training.mode == "gradient":  # The outer optimizer is the only one.
        if options.outer_lr is None and isinstance(charter.outer, AdamW):
            return replace(charter, outer=replace(charter.outer, lr=rate))
        return charter
    if options.inner_lr is not None:
        return charter

    warmup_steps = _WARMUP_STEPS_PRETRAINED
    if options.rounds:
        warmup_steps = min(warmup_steps, int(WARM_UP_SHARE * options.rounds * training.inner_steps))
    optimizer_settings = replace(training.recipe, warmup_steps=warmup_steps)
    return replace(charter, training=replace(training, inner_lr=rate, recipe=optimizer_settings))


def with_adapter_batch(charter: Charter, options: RunOptions) -> Charter:
    """Return the draft of an adapter run with a suitable sequence length and batch size, and nothing else changed."""
    length = options.sequence_length or _sequence_length_for(charter.model)
    if _is_tiny(charter.model):
        batch_size = Training().batch_size
    else:
        batch_size = min(MAX_BATCH_SEQUENCES, max(1, _ADAPTER_STEP_TOKENS // length))
    training = replace(charter.training, sequence_length=length, batch_size=options.batch_size or batch_size)
    return replace(charter, training=training)


def usual_optimizer_settings(
    mode: Literal["diloco", "gradient"], optimizer: Literal["adamw", "muon"], inner_steps: int, rounds: int | None
) -> Recipe:
    """Return settings of the inner optimizer that work well for language models.

    Args:
        mode: Mode `gradient` has no inner optimizer, so it keeps the defaults.
        optimizer: The inner optimizer.
        inner_steps: The steps in a round.
        rounds: The rounds that are planned for the run, or None if they are unknown.
    """
    if mode == "gradient":
        return Recipe(optimizer=optimizer)

    # Warm up for a fifth of the first round, since more would hurt short runs, or for 1 % of the run if that is longer.
    run_steps = inner_steps * (rounds or 0)
    warmup_steps = min(MAX_INNER_STEPS, max(inner_steps // 5, run_steps // 100))
    return Recipe(optimizer=optimizer, beta2=0.95, decays_vectors=False, max_grad_norm=1.0, warmup_steps=warmup_steps)


def usual_decay(rounds: int | None) -> RateDecay:
    """Return a decay over the last fifth of the rounds, and at least one. Without planned rounds there is none."""
    if rounds is None:
        return RateDecay()
    decay_rounds = max(1, rounds // 5)
    return RateDecay(from_round=rounds - decay_rounds + 1, rounds=decay_rounds)


def epochs(corpora: Sequence[Corpus], tokens: int) -> list[float]:
    """Return how often a run of this many tokens reads each corpus."""
    return [tokens * corpus.share / corpus.tokens for corpus in corpora]
