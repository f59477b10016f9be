"""Decides when a user's own loop asks for outer momentum, and how far it lowers its inner momentum in return.

The plain mean of Adam's updates is less noisy than one update, but no longer, so more peers gain almost nothing. Outer
momentum lengthens the step (`swarm.chain.schedule`), which acts like a higher learning rate. That helps only under some
conditions, so a loop asks for it only while all of them hold:

- Its optimizers are of Adam's kind. The plain mean of SGD's updates already equals a data-parallel step.
- Its learning rate is decaying. During the warm-up, a higher rate makes a tuned recipe unstable. At a constant rate,
  the added noise would remain in the final model.
- Its rate is too high for fine-tuning, in which longer steps mostly make the model forget more.
- Results arrive soon after its updates, because momentum on stale updates oscillates.

In simulations of a tiny model with a dozen recipes and swarms, the whole rule lowered the loss by up to 6 % and never
raised it, although a pretrained model forgot more of its old text. The limits on the rate and the delay are cautious
guesses, beyond which a loop keeps the plain mean.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from msgspec.structs import replace

from swarm.diloco.hyperparameters import apply_outer_step_limits
from swarm.vector.outer import OuterStep

Groups = Sequence[dict[str, Any]]

_MIN_STEPS = 100
"""The first steps are as sensitive as a warm-up, even if the loop has none."""
_MIN_DECREASES = 2
"""How often the rate must fall between two updates. A single drop belongs to a schedule with constant stages."""
_MAX_FINE_TUNING_RATE = 1e-4
_MAX_DELAY_SHARE = 1 / 3
"""The most steps until a result arrives, as a share of the steps between two averagings."""
_STEPS_BEFORE_ADVICE = 1000
"""A loop that has not asked after this many steps is told why, if its user can change that."""
_LAG_SHARE = 0.05
"""The most that the inner momentum may lag, as a share of the steps between two averagings, if the outer momentum is 1.

This is far less than the built-in trainer is allowed, because a loop's rate was chosen without outer momentum.
"""

_CHANGED = (
    "the run now has outer momentum, so that more peers go further. Your optimizer therefore steps with less weight "
    "decay and a beta1 of at most {beta1:.2f}. A pretrained model also forgets more. To decline, pass "
    "outer_momentum=False to run.wrap or TapestryCallback"
)
_UNCHANGED = (
    "the run now has outer momentum, because most loops ask for it. Your optimizer keeps its own settings. For the "
    "plain mean, a third of the loops must pass outer_momentum=False to run.wrap"
)
_NOT_ASKING = (
    "this loop does not ask for outer momentum, without which more peers gain little, because {cause}. To keep it that "
    "way, pass outer_momentum=False to run.wrap or TapestryCallback"
)
_CONSTANT_RATE = "its learning rate does not fall from step to step, as with a cosine or linear decay"
_LATE_RESULTS = "results arrive over a third of a round late, so the run needs longer rounds"


class MomentumRequest:
    """Follows one loop's learning rate, and tells whether outer momentum would help it.

    Args:
        is_declined: Whether the loop never asks, and keeps its settings even if the others do.
        tell: Shows the user a line, when a round first has outer momentum, or if the loop never asks for it.
    """

    def __init__(self, *, is_declined: bool, tell: Callable[[str], None]) -> None:
        self._is_declined = is_declined
        self._tell = tell
        self._has_told = False
        self._needs_advice = True
        """Whether the loop has neither asked yet, nor been told why not."""
        self._is_asking = False
        self.delay_steps = 0
        """The steps that the loop has made while it waited for its last result."""
        self._sync_steps = deque([0], maxlen=2)
        """The steps in the last two updates. The larger number counts, because a late peer makes a short update."""
        self._steps = 0
        self._rate = 0.0
        self._is_rising = False
        self._peak_rate = 0.0
        self._decreases = 0
        """How often the rate has fallen since it last rose, or since the last update."""

    def on_step(self, groups: Groups) -> None:
        """Note the learning rate of a step."""
        if not self._can_adapt(groups):
            return
        rate = max(float(group["lr"]) for group in groups)
        self._is_rising = rate > self._rate
        if rate < self._rate:
            self._decreases += 1
        elif self._is_rising:
            self._decreases = 0
        self._steps += 1
        self._rate = rate
        self._peak_rate = max(self._peak_rate, rate)

    def on_update(self, sync_steps: int) -> bool:
        """Return whether an update of this many steps asks for outer momentum."""
        if not sync_steps:  # The node asks again for steps that it already has.
            return self._is_asking
        self._sync_steps.append(sync_steps)
        is_decaying = self._decreases >= _MIN_DECREASES
        is_constant = not self._decreases and not self._is_rising
        self._decreases = 0

        is_past_start = self._steps >= _MIN_STEPS
        is_fine_tuning = self._peak_rate <= _MAX_FINE_TUNING_RATE
        are_results_prompt = self.delay_steps <= _MAX_DELAY_SHARE * max(self._sync_steps)
        self._is_asking = is_decaying and is_past_start and are_results_prompt and not is_fine_tuning

        if self._is_asking:
            self._needs_advice = False
        is_overdue = self._needs_advice and self._steps >= _STEPS_BEFORE_ADVICE and not is_fine_tuning
        if is_overdue and (is_constant or not are_results_prompt):
            self._needs_advice = False
            self._tell(_NOT_ASKING.format(cause=_CONSTANT_RATE if is_constant else _LATE_RESULTS))
        return self._is_asking

    def apply_limits(self, groups: Groups, step: OuterStep | None) -> None:
        """Lower the loop's momentum and weight decay, if the last outer step had momentum.

        This follows the run and not the loop's own request, because a newcomer in its warm-up has to adapt too.
        """
        sync_steps = max(self._sync_steps)
        if step is None or not step.momentum or not sync_steps:
            apply_outer_step_limits(groups, None)
            return
        if not self._can_adapt(groups):
            self._tell_once(_UNCHANGED)
            return

        max_lag = _LAG_SHARE * sync_steps / step.momentum
        apply_outer_step_limits(groups, replace(step, max_inner_lag=max_lag))
        if not self._has_told:
            self._tell_once(_CHANGED.format(beta1=float(groups[0]["betas"][0])))

    def _can_adapt(self, groups: Groups) -> bool:
        return all(map(_is_like_adam, groups)) and not self._is_declined

    def _tell_once(self, text: str) -> None:
        if not self._has_told:
            self._has_told = True
            self._tell(text)


def _is_like_adam(group: dict[str, Any]) -> bool:
    """Adam's momentum is an average, so a lower one leaves the length of the steps as it is. SGD's is a sum."""
    beta1, *_ = group.get("betas", [None])
    return beta1 is not None and "eps" in group and group.get("lr") is not None
