"""The adaptive outer schedule: momentum that suits the peers on record and the run's length. Pure.

A mean of many noisy updates has less noise than one, but goes no further. Momentum turns that into progress: it
multiplies a lasting update by its gain, 1 + weight / (1 - momentum). A lone peer and a very short run get none.

Nesterov's weight equals the momentum. Where the run is long enough, the same gain comes from a higher momentum with a
lower weight, as in quasi-hyperbolic momentum (arXiv 1810.06801). That averages out more noise, and swings less against
the trainers' own momentum.

Every record states its `OuterStep`, and voters compute it again from the record before. The formulas take only +, -, x,
/ and square roots, which give the same bits on every CPU. Peers with other constants would refuse each other's rounds,
so once a release has them, a change needs a new word for `outer.schedule`.

Trainers do not follow the outer momentum between rounds: that touches all weights in every step, and gained nothing.
"""

import math
from collections.abc import Sequence
from statistics import median_low

from msgspec.structs import replace

from swarm.chain.run import Run
from swarm.charter.manifest import Nesterov
from swarm.vector.outer import NesterovRule, OuterStep

_GAIN_BY_PEERS, _MAX_GAIN = 2.0, 10.0
_MEMORY_BY_GAIN = 2.5
"""Momentum remembers 1 / (1 - momentum) outer steps. Each unit of gain adds so many, where Nesterov's adds one."""
_STEPS_A_GAIN, _STEPS_A_MEMORY = 10.0, 20.0
"""A run must be many times as long as its momentum remembers, and even longer for more memory than Nesterov's."""
_RISE = 1.0
"""The most by which the gain rises in an outer step. The momentum of a few peers is noisy, so it must be forgotten
before a crowd's gain multiplies it."""
_DECAYED_GAIN = 1.8
"""The outer step multiplies weight decay too. The charter's weight decay is meant for this factor. Long runs do better
with even less, so it falls with the momentum's memory, and not only with its gain."""
MAX_INNER_FACTOR = 1.8
"""The limits on means know only the charter's rate, and allow for `lengths.MAX_REACHES` times as much."""
_LAG_SHARE = 1 / 3
"""Of the steps between two syncs. An inner momentum that lags by more swings against the outer one, and diverges."""


def next_step(run: Run, before: OuterStep | None, number: int, peers: float, tokens: Sequence[int]) -> OuterStep:
    """The outer step of round `number`, under the rules of `run`.

    Args:
        before: from the last record; None before the first outer step.
        peers: the effective number of peers in the round's fullest mean.
        tokens: of each peer that has trained in this round.
    """
    outer, rule, decay, fragments = run.charter.outer, run.rule, run.rules.lr_decay, run.fragments.count
    assert isinstance(outer, Nesterov) and isinstance(rule, NesterovRule), "no other rule has a schedule"
    if not any(tokens):  # such updates hold only residuals, and the base must not coast on momentum
        return replace(before or OuterStep(), fade=0.0)
    rounds = min(
        decay.tokens / sum(tokens) if decay.tokens else math.inf,
        decay.from_round + decay.rounds if decay.from_round else math.inf,
    )
    outer_steps, most_memory = rounds / fragments, 1 / (1 - outer.momentum)
    wanted = min(
        1 + _GAIN_BY_PEERS * math.sqrt(max(0.0, min(peers, len(tokens)) - 1)),
        max(1.0, outer_steps / _STEPS_A_GAIN),
        most_memory,
        _MAX_GAIN,
    )
    last = before.level if before else wanted
    # A round of few peers spoils only its own fragment's momentum, so the level falls by that share at most.
    level = min(max(wanted, last - last / fragments), last + _RISE / fragments)
    gain = max(1.0, min(wanted, level))
    lr = max(1.0, rule.rate(peers) / gain)
    total = min((before.tokens if before else 0) + sum(tokens), 2**62)
    memory = max(gain, min(1 + _MEMORY_BY_GAIN * (gain - 1), outer_steps / _STEPS_A_MEMORY, most_memory))
    weight = (gain - 1) / memory
    # A larger batch takes a higher rate. Only a little higher here, because peers also drift apart with it.
    inner_lr_factor = min(MAX_INNER_FACTOR, math.sqrt(math.sqrt(gain)))
    return OuterStep(
        lr=lr,
        momentum=1 - 1 / memory,
        momentum_weight=weight,
        fade=decay.share(number + 1, total),
        inner_lr_factor=inner_lr_factor,
        weight_decay_share=min(1.0, _DECAYED_GAIN / (lr * memory)) / inner_lr_factor,
        most_inner_lag=_LAG_SHARE * _steps_between_syncs(run, tokens) / weight if weight else None,
        level=level,
        tokens=total,
    )


def _steps_between_syncs(run: Run, tokens: Sequence[int]) -> float:
    """Of the median peer, so that no single claim lifts the limit on everybody's inner momentum."""
    training, claim = run.charter.training, median_low(tokens)
    steps = claim / (training.batch_size * training.sequence_length)
    if claim < training.sequence_length:  # a loop that reports no tokens counts one for each step
        steps = min(claim, training.round_steps)
    # Without fragments, a result arrives only shortly before the next sync. That is as unstable as far fewer steps.
    return max(1, steps) * (training.fragments if training.waits or training.fragments > 1 else 0.25)


def step_without_results(before: OuterStep | None, *, is_rejected: bool) -> OuterStep | None:
    """The `Value.step` of a round that keeps the base.

    A rejection keeps the momentum, which may be its cause and would then spoil every later candidate too. So the next
    step of each fragment drops it.
    """
    return replace(before, level=0.0) if before and is_rejected else before
