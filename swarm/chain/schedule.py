"""Computes the outer schedules, which give a run the momentum that suits its number of peers and its length.

A mean of many noisy updates is less noisy than a single one, but goes no further. Momentum turns the lower noise into
progress, because it multiplies a persistent update by its *gain*, 1 + weight / (1 - momentum). A lone peer and a very
short run get no momentum.

In Nesterov's method the weight equals the momentum. If the run is long enough, the same gain comes instead from a
higher momentum with a lower weight, as in quasi-hyperbolic momentum (arXiv 1810.06801). That has a longer *memory*,
1 / (1 - momentum) outer steps, so it averages out more noise, and oscillates less against the trainers' own momentum.

Nothing is known about the recipes of users' own loops, and some of them lose by momentum. Their runs therefore have the
schedule `on_request`, which takes the plain mean unless most loops ask for more (`swarm.diloco.momentum_request`).

Every record states its `OuterStep`, and voters recompute it from the previous record. The formulas use only +, -, x, /
and square roots, which give the same bits on every CPU. Peers with different constants would refuse each other's
rounds, so once these are released, any change needs a new name for `outer.schedule`.

Trainers do not follow the outer momentum between rounds. That touches all weights in every step, and gained nothing.
"""

import math
from collections.abc import Sequence
from statistics import median_low

from msgspec.structs import replace

from swarm.chain.run import Run
from swarm.chain.token_limit import limit_round_tokens
from swarm.chain.token_weights import claims_of_parties
from swarm.charter.manifest import Nesterov, Training
from swarm.vector.outer import NesterovRule, OuterStep

_GAIN_BY_PEERS = 2.0
"""The gain that P peers can use is 1 + this factor x sqrt(P - 1), which is 5 for five peers."""
_MAX_GAIN = 10.0
_MEMORY_BY_GAIN = 2.5
"""How many outer steps of memory each unit of gain adds. In Nesterov's method it adds one."""
_STEPS_PER_GAIN = 10.0
_STEPS_PER_MEMORY = 20.0
"""A run needs this many outer steps for each unit of gain, and for each step of memory beyond Nesterov's."""
_MAX_RISE = 1.0
"""How far the gain may rise in one outer step. The momentum that a few peers have built up is noisy, so it must be
forgotten before the gain of a crowd multiplies it."""
_WEIGHT_DECAY_GAIN = 1.8
"""The outer step also multiplies weight decay, and the charter's weight decay is meant for this factor. Long runs do
better with even less, so the decay falls with the momentum's memory rather than only with its gain."""
MAX_INNER_FACTOR = 1.8
"""The largest factor on the inner learning rate. The limits on means know only the charter's rate, and allow for
`lengths.MAX_REACHES` times as much."""
_LAG_SHARE = 1 / 3
"""The most that the inner momentum may lag, as a share of the steps between two syncs. With more, it oscillates against
the outer momentum and diverges."""
LATE_RESULTS_FACTOR = 0.25
"""Results that are a whole round late are as unstable as having only this share of the steps between two syncs."""
_MAX_TOKENS = 2**62
_MIN_ASKING_SHARE = 0.7
"""The share of a round's weight that must ask for momentum. The rest may keep their high inner momentum.

Weights follow the tokens, and vary a little. This lies between two of three equal peers and three of four, so that such
runs do not switch their momentum on and off by chance.
"""


def next_step(
    run: Run, before: OuterStep | None, number: int, peers: float, tokens: Sequence[int], parties: Sequence[str] = ()
) -> OuterStep:
    """Return the outer step of round `number`, under the rules of `run`.

    Args:
        before: The step in the previous record, or None before the first outer step.
        peers: The effective number of peers in the round's fullest mean.
        tokens: The tokens of each peer that has trained in this round.
        parties: The party of each of those peers, unless each is one of its own (`swarm.chain.roster`).
    """
    outer = run.charter.outer
    rule = run.outer_optimizer
    assert isinstance(outer, Nesterov) and isinstance(rule, NesterovRule), "no other rule has a schedule"
    if not any(tokens):
        return step_without_tokens(before)

    fragments = run.fragments.count
    round_tokens = limit_round_tokens(run.charter, sum(tokens))
    outer_steps = _planned_rounds(run, round_tokens) / fragments
    max_memory = 1 / (1 - outer.momentum)  # the charter's momentum is the upper limit
    wanted_gain = min(_useful_gain(min(peers, len(tokens)), outer_steps), max_memory)
    level = wanted_gain if before is None else before.level
    level = _move_level(level, wanted_gain, fragments)
    gain = max(1.0, min(wanted_gain, level))

    # The learning rate supplies whatever part of the charter's rate for these peers the gain does not. The memory is
    # at least the gain, as in Nesterov's method, and the weight follows from gain = 1 + weight x memory.
    lr = max(1.0, rule.rate(peers) / gain)
    memory = max(gain, min(1 + _MEMORY_BY_GAIN * (gain - 1), outer_steps / _STEPS_PER_MEMORY, max_memory))
    weight = (gain - 1) / memory
    # A larger batch can take a higher learning rate, but only a little higher here, because peers also drift apart.
    inner_lr_factor = min(MAX_INNER_FACTOR, math.sqrt(math.sqrt(gain)))

    steps_between_syncs = _steps_between_syncs(run, claims_of_parties(tokens, parties))
    tokens_before = before.tokens if before else 0
    total_tokens = min(tokens_before + round_tokens, _MAX_TOKENS)
    return OuterStep(
        lr=lr,
        momentum=1 - 1 / memory,
        momentum_weight=weight,
        fade=run.rules.lr_decay.share(number + 1, total_tokens),  # what the decay leaves of the learning rate
        inner_lr_factor=inner_lr_factor,
        weight_decay_share=min(1.0, _WEIGHT_DECAY_GAIN / (lr * memory)) / inner_lr_factor,
        max_inner_lag=_LAG_SHARE * steps_between_syncs / weight if weight else None,
        level=level,
        tokens=total_tokens,
    )


def requested_step(run: Run, before: OuterStep | None, peers: float, asking_share: float) -> OuterStep:
    """Return the outer step of a round with tokens, in a run that has momentum on request.

    Args:
        before: The step in the previous record, or None before the first outer step.
        peers: The effective number of peers in the round's fullest mean.
        asking_share: The share of the trainers' weight that asks for momentum.
    """
    outer = run.charter.outer
    assert isinstance(outer, Nesterov), "no other rule has a schedule"
    wanted_gain = 1.0
    if asking_share >= _MIN_ASKING_SHARE:
        # With Adam, a gain of sqrt(P) goes as far as data-parallel training at the loops' own rate. A gain of P would
        # bring back all the noise of a lone peer. This is their geometric mean.
        root = math.sqrt(max(1.0, peers))
        wanted_gain = min(root * math.sqrt(root), 1 / (1 - outer.momentum))

    level = _move_level(1.0 if before is None else before.level, wanted_gain, run.fragments.count)
    gain = max(1.0, min(wanted_gain, level))
    momentum = 1 - 1 / gain
    return OuterStep(momentum=momentum, momentum_weight=momentum, weight_decay_share=1 / gain, level=level)


def _useful_gain(peers: float, outer_steps: float) -> float:
    """Return the highest gain from which this many peers benefit, in a run of this many outer steps."""
    gain_for_peers = 1 + _GAIN_BY_PEERS * math.sqrt(max(0.0, peers - 1))
    gain_for_length = max(1.0, outer_steps / _STEPS_PER_GAIN)
    return min(gain_for_peers, gain_for_length, _MAX_GAIN)


def _move_level(level: float, wanted_gain: float, fragments: int) -> float:
    """Move the *level*, the highest gain that is safe with the momentum built up so far, towards the wanted gain."""
    # A round with few peers adds noise only to its own fragment's momentum, so the level falls by at most that share.
    lowest = level - level / fragments
    highest = level + _MAX_RISE / fragments
    return min(max(wanted_gain, lowest), highest)


def _planned_rounds(run: Run, tokens_per_round: int) -> float:
    """Return the run's length in rounds according to its learning rate decay, or infinity if it plans no end."""
    decay = run.rules.lr_decay
    by_tokens = decay.tokens / tokens_per_round if decay.tokens else math.inf
    by_rounds = decay.from_round + decay.rounds if decay.from_round else math.inf
    return min(by_tokens, by_rounds)


def _steps_between_syncs(run: Run, tokens: Sequence[int]) -> float:
    """Return the median party's inner steps between two averagings of a fragment. No single one can move that."""
    training = run.charter.training
    median_tokens = median_low(tokens)
    steps = median_tokens / (training.batch_size * training.sequence_length)
    if median_tokens < training.sequence_length:  # a loop that reports no tokens counts one for each step
        steps = min(median_tokens, training.round_steps)

    if may_have_late_results(training):
        return max(1, steps) * LATE_RESULTS_FACTOR
    return max(1, steps) * training.fragments


def may_have_late_results(training: Training) -> bool:
    """Return whether a result can arrive only shortly before the same weights are averaged again."""
    return not training.waits and training.fragments == 1


def step_without_tokens(before: OuterStep | None) -> OuterStep:
    """Return the step of a round whose updates contain only residuals, in which the base must not coast on momentum."""
    return replace(before or OuterStep(), fade=0.0)


def step_without_results(before: OuterStep | None, *, is_rejected: bool) -> OuterStep | None:
    """Return the `Value.step` of a round that leaves the base unchanged.

    A rejection leaves the momentum as it was, although that may be its cause and would then spoil every later candidate
    too. Resetting the level makes the next step of each fragment drop it.
    """
    if before is not None and is_rejected:
        return replace(before, level=0.0)
    return before
