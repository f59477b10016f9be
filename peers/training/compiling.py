"""Decides by trial whether the built-in trainer uses `torch.compile`: it keeps compiled code that is measurably faster.

Accelerators gain much, so they compile before the first round. A CPU gains little and compiles for a minute or more,
so it tries only after the trainer has worked for a while. Compiled code is cached in the trainer's scratch folder.

The trial drives the trainer's `Accumulator`, which computes a batch's gradient in micro-batches. Its `compiled` is the
compiled loss, or None for *plain* (uncompiled) passes. Its `setting` is the size of the micro-batch together with
whether activation checkpointing is on. Compiled code is valid for one setting only.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from statistics import median
from typing import Any

import torch

from peers.machine.accelerator import Device
from peers.machine.device import wait_for
from peers.models.loss import Loss
from peers.training.accumulation import Accumulator, Setting
from peers.training.attempts import Failed, clean_up
from swarm.clock import process_s, thread_cpu_s
from swarm.platform import desktop

COMPILE_INTERVAL_S = 1800.0
"""The seconds of work before a CPU compiles, and before any device compiles for another micro-batch."""
# Plain and compiled passes are each timed at least `_MIN_TIMINGS` times.
# Short passes vary more, so they are repeated within a budget.
_MIN_TIMINGS = 3
_MAX_TIMINGS = 15
_TIMING_BUDGET_S = 1.0
_TRIAL_MICRO_BATCHES = 2
"""Two micro-batches behave like a whole batch: the first allocates the gradients, and the second adds to them."""
_MISSING_COMPILER = r"C(\+\+)? compiler|Python\.h"
_INSTALL_HINT = "; for faster steps, install g++ and Python's headers (python3-dev)"
_WINDOWS_HINT = "; for faster steps, a GPU needs triton-windows and a CPU needs MSVC (docs/guides/installing.md)"


@dataclass(frozen=True)
class _Timed:
    """The outcome of a trial in which both plain and compiled passes fitted into memory."""

    time_ratio: float
    """The time of a compiled pass, divided by that of a plain one."""


class _OnlyCompiledFits:
    """The outcome of a trial in a setting for which plain passes need too much memory."""


_Outcome = _Timed | _OnlyCompiledFits | Failed


class StepCompiler:
    """Decides whether an accumulator uses a compiled loss. All ranks make the same calls and reach the same outcome."""

    def __init__(
        self,
        accumulator: Accumulator,
        make_compiled_loss: Callable[[], Loss],
        model: Any,
        device: Device,
        shape: tuple[int, int],
    ) -> None:
        """Prepare to compile, without doing so yet.

        Args:
            make_compiled_loss: Returns a compiled loss for the accumulator's current setting.
            shape: The shape of this rank's tokens in a step.
        """
        self._accumulator = accumulator
        self._make_compiled_loss = make_compiled_loss
        self._model = model
        self._device = device
        self._shape = shape
        self._tried_setting: Setting | None = None
        self._tried_at_s = process_s()
        self.unused_parameters: set[torch.Tensor] = set()
        """The parameters that get no gradient in a plain pass.

        They must not be given a gradient of zeros, because weight decay would then shrink them.
        """

    @property
    def is_due(self) -> bool:
        """Whether the current setting is untried, and the last try was long enough ago for another to be worth it."""
        return self._tried_setting != self._accumulator.setting and process_s() - self._tried_at_s > COMPILE_INTERVAL_S

    def compile_if_faster(self) -> str:
        """Compile the loss, keep it if that pays, and return a sentence on the outcome. The weights do not change.

        Raises:
            NoMemoryError: Not even a plain pass fits.
        """
        accumulator = self._accumulator
        vocabulary_size = self._model.get_input_embeddings().weight.shape[0]
        tokens_BL = torch.randint(vocabulary_size, self._shape)

        # Each of the two trials shrinks `accumulator.setting` until its kind of pass fits into memory.
        initial_setting = accumulator.setting
        plain_setting = self._find_plain_setting(tokens_BL)
        accumulator.setting = initial_setting  # compiled passes need less memory, so they search from the start
        outcome = self._run_compiled_trial(tokens_BL)
        clean_up(self._model)  # the allocator's cache has the blocks of both kinds of passes
        self._tried_setting = accumulator.setting
        self._tried_at_s = process_s()

        match outcome:
            case _OnlyCompiledFits():
                return "steps are compiled"
            case _Timed(time_ratio):
                if accumulator.ranks.broadcast(time_ratio < 1):  # the first rank's timing decides for all
                    return f"steps are compiled, and take {time_ratio:.0%} of the time"
                self._return_to_plain(plain_setting)
                return "steps are not compiled: that would not make them faster"
            case Failed():
                self._return_to_plain(plain_setting)
                return _describe_failure(outcome)

    def _find_plain_setting(self, tokens_BL: torch.Tensor) -> Setting:
        """Return the setting in which plain passes fit, and note which parameters get no gradient in them."""
        accumulator = self._accumulator
        accumulator.compiled = None
        accumulator.backward(tokens_BL[: _TRIAL_MICRO_BATCHES * accumulator.micro_batch])  # shrinks until it fits
        self.unused_parameters = {parameter for parameter in self._model.parameters() if parameter.grad is None}
        return accumulator.setting

    def _return_to_plain(self, plain_setting: Setting) -> None:
        self._accumulator.compiled = None
        self._accumulator.setting = plain_setting
        self._tried_setting = plain_setting

    def _run_compiled_trial(self, tokens_BL: torch.Tensor) -> _Outcome:
        """Compile for ever smaller settings until one fits into memory, and time the passes in that setting."""
        if self._device.kind == "cpu":
            torch._inductor.config.compile_threads = torch.get_num_threads()  # pyright: ignore

        accumulator = self._accumulator
        while True:
            torch.compiler.reset()  # after eight variants of a function, torch would silently stop compiling it
            compiled = self._make_compiled_loss()
            accumulator.compiled = compiled
            rows = _TRIAL_MICRO_BATCHES * accumulator.micro_batch

            failure = accumulator.attempt(tokens_BL[:rows])  # the first pass compiles, so it is not timed
            outcome = self._compare_times(tokens_BL[:rows], compiled) if failure is None else failure
            if isinstance(outcome, Failed) and outcome.is_out_of_memory and accumulator.shrink(rows, outcome.cause):
                continue
            return outcome

    def _compare_times(self, tokens_BL: torch.Tensor, compiled: Loss) -> _Outcome:
        """Time plain and compiled passes. They take turns, since the speed of a shared machine changes."""
        plain_times: list[float] = []
        compiled_times: list[float] = []
        while self._needs_another_timing(plain_times):
            plain_s = self._time_gradient(tokens_BL, compiled=None)
            compiled_s = self._time_gradient(tokens_BL, compiled)
            if isinstance(compiled_s, Failed):
                return compiled_s
            if isinstance(plain_s, Failed):
                return _OnlyCompiledFits()
            plain_times.append(plain_s)
            compiled_times.append(compiled_s)

        median_plain_s = median(plain_times)
        return _Timed(median(compiled_times) / max(median_plain_s, 1e-9))

    def _needs_another_timing(self, plain_times: list[float]) -> bool:
        if len(plain_times) < _MIN_TIMINGS:
            return True
        has_budget = len(plain_times) < _MAX_TIMINGS and sum(plain_times) < _TIMING_BUDGET_S
        return self._accumulator.ranks.broadcast(has_budget)  # all ranks must make equally many passes

    def _time_gradient(self, tokens_BL: torch.Tensor, compiled: Loss | None) -> float | Failed:
        """Return the seconds that one gradient takes with this compiled loss, or without one, or else its failure."""
        # On a shared CPU, wall time often makes the slower way look faster.
        now_s = thread_cpu_s if self._device.kind == "cpu" else process_s
        self._accumulator.compiled = compiled
        wait_for(self._device)

        began_s = now_s()
        failure = self._accumulator.attempt(tokens_BL)
        if failure is not None:
            return failure
        wait_for(self._device)
        return now_s() - began_s


def _describe_failure(failure: Failed) -> str:
    reason = "that needs more memory" if failure.is_out_of_memory else "torch cannot do that here"
    hint = _INSTALL_HINT if re.search(_MISSING_COMPILER, failure.cause) else ""
    if desktop.IS_WINDOWS and not failure.is_out_of_memory:
        hint = _WINDOWS_HINT
    return f"steps are not compiled, for {reason} ({failure.cause}){hint}"
