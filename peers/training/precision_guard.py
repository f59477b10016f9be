"""Checks that a half precision suits the model, and moves the passes to float32 if it does not.

A half precision can fail in two ways, either from the start or after many steps:

- Activations exceed fp16's range, as Gemma 3's do, which no loss scale mends. Such a batch is computed again in
  float32. If that helps in the first step, or is soon needed a second time, the passes stay in float32.
- Rounding drowns the gradient, as it does for pythia-14m, whose attention logits reach tens of thousands. A trial
  therefore compares one sequence's gradient with that in float32, before the first step and now and then afterwards.

All decisions follow from the count of steps and from figures that the ranks have exchanged, so ranks always agree.

Shapes: B sequences of L tokens each, plus the token to predict.
"""

import math
from array import array
from collections.abc import Callable
from statistics import median

from torch import Tensor, nn

from peers.machine.accelerator import Precision
from peers.machine.device import NoMemoryError
from peers.training.accumulation import Accumulator
from peers.training.attempts import attempt
from peers.training.sharding import local
from peers.training.updater import Updater
from swarm.diloco.ranks import Ranks

MAX_GRADIENT_ERROR = 0.5
"""The tolerated error of the median matrix's gradient, as a share of its norm.

bf16 causes 0.03 in SmolLM2-135M, and over 1 in pythia-14m. The limit leaves room for a router's close choices to flip.
"""
TRIAL_EVERY_STEPS = 1000
RECENT_STEPS = 100
"""An overflow is no exception if there has been another within this many steps."""
_READ_EVERY_STEPS = 8
"""How often the outcome of a step in bf16 is read, which waits for the device. Loss scaling waits in every step."""
_SAMPLE_ELEMENTS = 4096
"""The trial keeps about this many elements of each gradient, because a whole copy might not fit."""


class PrecisionGuard:
    """Makes steps in a half precision for as long as they are finite and accurate. All ranks make the same calls."""

    def __init__(
        self,
        model: nn.Module,
        accumulator: Accumulator,
        updater: Updater,
        make_step: Callable[[Tensor], Tensor],
        fall_back: Callable[[str], None],
    ) -> None:
        """Prepare to guard the steps of a model.

        Args:
            make_step: Makes a step on a batch in the accumulator's precision, and returns its loss.
            fall_back: Moves the accumulator to float32 for good. It is given the reason.
        """
        self._model = model
        self._accumulator = accumulator
        self._updater = updater
        self._make_step = make_step
        self._fall_back = fall_back
        self._steps = 0
        self._next_trial_step = 0
        self._last_overflow_step = -math.inf

    def step(self, tokens_BL: Tensor) -> Tensor:
        """Make one step, and return its loss []. Raises NoMemoryError."""
        if self._accumulator.precision != "fp32" and self._steps >= self._next_trial_step:
            self._check_accuracy(tokens_BL[:1])

        loss = self._make_step(tokens_BL)
        if self._should_read_outcome() and not self._updater.has_made_last_step():
            loss = self._repeat_in_float32(tokens_BL, loss)
        self._steps += 1
        return loss

    @property
    def _has_overflowed_recently(self) -> bool:
        return self._steps - self._last_overflow_step <= RECENT_STEPS

    def _should_read_outcome(self) -> bool:
        match self._accumulator.precision:
            case "fp32":
                return False
            case "fp16":
                return True
            case "bf16":
                return self._has_overflowed_recently or self._steps % _READ_EVERY_STEPS == 0

    def _repeat_in_float32(self, tokens_BL: Tensor, skipped_loss: Tensor) -> Tensor:
        """Repeat a step that was skipped, and return its loss. If float32 does not fit, the step stays skipped."""
        accumulator = self._accumulator
        precision = accumulator.precision
        try:
            with accumulator.temporarily("fp32", accumulator.setting):
                loss = self._make_step(tokens_BL)
        except NoMemoryError:
            accumulator.report(f"a step was not finite in {precision}, and did not fit into memory in fp32")
            return skipped_loss

        self._updater.merge_repeated_step()
        if not self._updater.has_made_last_step():
            return loss  # the precision is not to blame

        if self._steps == 0 or self._has_overflowed_recently:
            self._fall_back(f"this model overflows in {precision}")
        else:
            accumulator.report(f"one batch overflowed in {precision}, and was computed again in fp32")
        self._last_overflow_step = self._steps
        return loss

    def _check_accuracy(self, tokens_1L: Tensor) -> None:
        precision = self._accumulator.precision
        error = self._measure_rounding_error(tokens_1L)
        if error is None:
            # Try again soon, since fp16's loss scale has yet to settle in the first step, but ever more rarely.
            self._next_trial_step = self._steps + min(self._steps + 1, TRIAL_EVERY_STEPS)
            return

        self._next_trial_step = self._steps + TRIAL_EVERY_STEPS
        if error > MAX_GRADIENT_ERROR:
            self._fall_back(f"this model's gradients are off by {error:.0%} in {precision}")

    def _measure_rounding_error(self, tokens_1L: Tensor) -> float | None:
        """Return the relative error that the precision causes in a gradient, or None if this sequence cannot tell."""
        ranks = self._accumulator.ranks
        exact = self._sample_gradient(tokens_1L, "fp32")
        rounded = self._sample_gradient(tokens_1L, self._accumulator.precision)
        error = _median_error(rounded, exact, ranks)
        if error is None or error <= MAX_GRADIENT_ERROR:
            return error

        # With dropout, even two passes in float32 differ. Only an error that stands out from that noise counts.
        noise = _median_error(self._sample_gradient(tokens_1L, "fp32"), exact, ranks)
        if noise is None:
            return None
        return error if error > 2 * noise else 0.0

    def _sample_gradient(self, tokens_1L: Tensor, precision: Precision) -> dict[str, Tensor]:
        """Return a sample of each matrix's gradient, by name and on the CPU. It is empty if memory has run out."""
        accumulator = self._accumulator
        samples: dict[str, Tensor] = {}

        def take_samples() -> None:
            for name, parameter in self._model.named_parameters():
                if parameter.grad is not None and parameter.ndim > 1:
                    gradient = local(parameter.grad)
                    stride = (gradient.numel() // _SAMPLE_ELEMENTS) | 1  # an odd one does not stay in few columns
                    samples[name] = gradient.flatten()[::stride].to("cpu", copy=True).double()

        with accumulator.temporarily(precision, (1, True)):
            failure = accumulator.attempt(tokens_1L) or attempt(take_samples, accumulator.ranks)
        return samples if failure is None else {}


def _median_error(samples: dict[str, Tensor], exact: dict[str, Tensor], ranks: Ranks) -> float | None:
    """Return the median of the matrices' relative errors, or None if there are no finite gradients to compare."""
    own_errors = array("d")
    for name, exact_S in exact.items():
        if name in samples and exact_S.any():
            own_errors.append(float((samples[name] - exact_S).norm() / exact_S.norm()))

    # In a sharded model, each rank has sampled only its own rows.
    errors = array("d", b"".join(ranks.gather(own_errors.tobytes())))
    if not errors or not all(map(math.isfinite, errors)):
        return None
    return median(errors)
