"""Makes the step of the trainers' own optimizer on a round's mean gradient, with the same bits on every CPU.

The round's record states the optimizer (`optimizer_settings.py`). The formulas are those of `torch.optim`, and follow
the rules of `outer.py` for exact arithmetic. With g as the mean gradient:

    adamw      `AdamWRule`
    adam       g += weight_decay * base;  then `AdamWRule` without weight decay
    sgd        g += weight_decay * base;  m = beta1 * m + g;  base -= lr * m
    nesterov   the same, but base -= lr * (g + beta1 * m)

Shapes: N elements of the slice at hand, n of one span within it.
"""

from bisect import bisect_right
from collections.abc import Iterator

import numpy as np

from swarm.vector.digest import checksum
from swarm.vector.fallback.outer import Mean, Vectors, dequantised
from swarm.vector.grid import Vector
from swarm.vector.optimizer_settings import OptimizerSettings, ParameterGroup
from swarm.vector.outer import OuterRule, OuterStep, step_adamw


class DeclaredRule(OuterRule):
    """The optimizer that each round's record states, for a slice of the model that begins at element `start`."""

    vectors = 2

    def __init__(self, start: int = 0) -> None:
        self._start = start

    def from_element(self, start: int) -> DeclaredRule:
        return DeclaredRule(start)

    def _apply(
        self,
        mean_N: Mean,
        before: Vectors,
        after: Vectors,
        round_number: int,
        peers: float,
        scheduled: OuterStep | None,
    ) -> list[int]:
        if scheduled is None or scheduled.optimizer is None or not scheduled.fade:  # nobody has made a step
            for old_N, new_N in zip(before, after, strict=True):
                new_N[:] = old_N
            return [checksum(vector_N) for vector_N in after]

        base_N, m_N, v_N = before
        if scheduled.optimizer_steps == 1:  # the moments of an earlier optimizer would mean something else
            m_N = v_N = np.zeros_like(base_N)

        gradient_N = dequantised(mean_N)
        for span, group in self._spans(scheduled.optimizer, base_N.size):
            old = (base_N[span], m_N[span], v_N[span])
            new = tuple(vector_N[span] for vector_N in after)
            _step_span(group, gradient_N[span], old, new, scheduled.optimizer_steps)
        return [checksum(vector_N) for vector_N in after]

    def _spans(self, settings: OptimizerSettings, elements: int) -> Iterator[tuple[slice, ParameterGroup]]:
        """Yield each span's part of this slice, with its group."""
        starts = settings.span_starts
        first = bisect_right(starts, self._start) - 1
        last = bisect_right(starts, self._start + elements - 1) - 1
        for index in range(first, last + 1):
            start = 0 if index == first else starts[index] - self._start
            stop = elements if index == last else starts[index + 1] - self._start
            yield slice(start, stop), settings.groups[settings.span_groups[index]]


@np.errstate(all="ignore")
def _step_span(group: ParameterGroup, g_n: Vector, before: Vectors, after: Vectors, step_number: int) -> None:
    base_n, m_n, v_n = before
    is_decay_decoupled = group.algorithm == "adamw"
    if group.weight_decay and not is_decay_decoupled:
        g_n = g_n + np.float32(group.weight_decay) * base_n

    if group.algorithm in ("adamw", "adam"):
        weight_decay = group.weight_decay if is_decay_decoupled else 0.0
        betas = (group.beta1, group.beta2)
        step_adamw(g_n, before, after, step_number, lr=group.lr, betas=betas, eps=group.eps, weight_decay=weight_decay)
        return

    new_base_n, new_m_n, new_v_n = after
    momentum = np.float32(group.beta1)
    new_m_n[:] = momentum * m_n + g_n
    direction_n = g_n + momentum * new_m_n if group.algorithm == "nesterov" else new_m_n
    new_base_n[:] = base_n - np.float32(group.lr) * direction_n
    new_v_n[:] = v_n
