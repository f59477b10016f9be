"""Compiles the built-in trainer's passes with `torch.compile`, and keeps the result if it is measurably faster.

Accelerators gain much, so they compile before the first round. A CPU gains little and compiles for a minute or more,
so it tries only after the trainer has worked for a while. Compiled code is cached in the trainer's scratch folder.

Layers are compiled one by one, and equal layers share their code. One graph of the whole model would take longer with
every layer, and would return all gradients at once, in addition to the sums of earlier micro-batches.

A *plain* pass is an uncompiled forward and backward pass. A *setting* is the size of the micro-batch together with
whether activation checkpointing is on, and compiled code is valid for one setting only.
"""

import re
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import cache, partial
from statistics import median
from typing import Any

import torch
from torch import nn
from torch._inductor.custom_graph_pass import CustomGraphPass
from torch.utils.checkpoint import CheckpointPolicy

from peers.machine.accelerator import Device
from peers.machine.device import wait_for
from peers.models.loss import Loss
from peers.models.torch_modes import replaced_forwards
from peers.training.accumulation import Accumulator, Setting
from peers.training.attempts import Failed, clean_up
from peers.training.summing import bf16_embeddings, summing_forward
from swarm.clock import process_s, thread_cpu_s

COMPILE_INTERVAL_S = 1800.0
"""The seconds of work before a CPU compiles, and before any device compiles for another micro-batch."""
# Each way is timed at least `_MIN_TIMINGS` times. Short passes vary more, so they are repeated within a budget.
_MIN_TIMINGS = 3
_MAX_TIMINGS = 15
_TIMING_BUDGET_S = 1.0
TINY_PARAMETERS = 2_000_000
"""A model with fewer parameters may be compiled as one graph."""
_MISSING_COMPILER = r"C(\+\+)? compiler|Python\.h"
_INSTALL_HINT = "; for faster steps, install g++ and Python's headers (python3-dev)"


class StepCompiler:
    """Decides whether an accumulator uses a compiled loss. All ranks make the same calls and reach the same outcome."""

    def __init__(
        self, accumulator: Accumulator, make: Callable[[], Loss], model: Any, device: Device, shape: tuple[int, int]
    ) -> None:
        """Prepare to compile, without doing so yet.

        Args:
            make: Returns a compiled loss for the accumulator's current setting.
            shape: The shape of this rank's tokens in a step.
        """
        self._accumulator = accumulator
        self._make_compiled_loss = make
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

        # Find the setting in which plain passes fit. Two micro-batches represent a whole batch, since the second one
        # finds gradients in place.
        accumulator.compiled = None
        initial_setting = accumulator.setting
        accumulator.backward(tokens_BL[: 2 * accumulator.micro_batch])
        plain_setting = accumulator.setting
        self.unused_parameters = {parameter for parameter in self._model.parameters() if parameter.grad is None}

        if self._device.kind == "cpu":
            torch._inductor.config.compile_threads = torch.get_num_threads()  # pyright: ignore
        accumulator.setting = initial_setting  # compiled passes need less memory, so they search from the start
        time_ratio = self._compile_and_time(tokens_BL)
        clean_up(self._model)  # the allocator's cache has the blocks of both ways
        self._tried_setting = accumulator.setting
        self._tried_at_s = process_s()

        if isinstance(time_ratio, Failed):
            outcome = _describe_failure(time_ratio)
        elif time_ratio is None:
            return "steps are compiled"
        elif accumulator.ranks.broadcast(time_ratio < 1):
            return f"steps are compiled, and take {time_ratio:.0%} of the time"
        else:
            outcome = "steps are not compiled: that would not make them faster"

        accumulator.compiled = None
        accumulator.setting = plain_setting
        self._tried_setting = plain_setting
        return outcome

    def _compile_and_time(self, tokens_BL: torch.Tensor) -> float | Failed | None:
        """Compile for ever smaller settings until one fits, and return its failure or the result of `_time_ratio`."""
        accumulator = self._accumulator
        while True:
            torch.compiler.reset()  # after eight variants of a function, torch would silently stop compiling it
            compiled = self._make_compiled_loss()
            accumulator.compiled = compiled
            rows = 2 * accumulator.micro_batch

            outcome = accumulator.attempt(tokens_BL[:rows])
            if outcome is None:
                outcome = self._time_ratio(tokens_BL[:rows], compiled)
            if not isinstance(outcome, Failed) or not outcome.is_out_of_memory:
                return outcome
            if not accumulator.shrink(rows, outcome.cause):
                return outcome

    def _time_ratio(self, tokens_BL: torch.Tensor, compiled: Loss) -> float | Failed | None:
        """Return a compiled gradient's time divided by a plain one's, or None if only the compiled one fits."""
        plain_times: list[float] = []
        compiled_times: list[float] = []
        agree = self._accumulator.ranks.broadcast

        def has_budget() -> bool:
            return len(plain_times) < _MAX_TIMINGS and sum(plain_times) < _TIMING_BUDGET_S

        # The two ways take turns, since the speed of a shared machine changes.
        while len(plain_times) < _MIN_TIMINGS or agree(has_budget()):
            plain_s = self._time_gradient(tokens_BL, None)
            compiled_s = self._time_gradient(tokens_BL, compiled)
            if isinstance(compiled_s, Failed):
                return compiled_s
            if isinstance(plain_s, Failed):
                return None
            plain_times.append(plain_s)
            compiled_times.append(compiled_s)

        plain_s = median(plain_times)
        return median(compiled_times) / max(plain_s, 1e-9)

    def _time_gradient(self, tokens_BL: torch.Tensor, compiled: Loss | None) -> float | Failed:
        """Return the seconds that one gradient takes, or its failure."""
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
    return f"steps are not compiled, for {reason} ({failure.cause}){hint}"


def compile_as_one_graph(loss: Loss) -> Loss:
    """Return the loss compiled as a whole. A tiny model on a CPU would take 6 % longer with a call for each layer."""
    compiler: Any = cache(partial(torch.compile, dynamic=False))

    def compiled(model: Any, tokens_BL: torch.Tensor) -> Any:
        return compiler(loss)(model, tokens_BL)

    return compiled


def compile_by_layer(loss: Loss, model: Any, summing: Sequence[nn.Module] = ()) -> Loss:
    """Return the loss with compiled layers, final norm and work on logits. Outside its calls, the model stays plain.

    Args:
        summing: The linear layers that add straight into their weights' gradients (`peers.training.summing`).
    """
    options: Any = {"joint_custom_post_pass": _SaveResidual()} if summing else None
    compiler = cache(partial(torch.compile, dynamic=False, options=options))

    children = list(model.get_decoder().children())
    modules: list[nn.Module] = []
    for child in children:
        if isinstance(child, nn.ModuleList):
            modules.extend(child)
    modules += [child for child in children if "Norm" in type(child).__name__]

    def compiled(model: Any, tokens_BL: torch.Tensor) -> Any:
        # `torch.compile` refuses some Pythons, so it is first called in a pass, whose failure all ranks hear of.
        forwards = {module: compiler(module.forward) for module in modules}
        summing_forwards = {linear: summing_forward(linear) for linear in summing}
        with (
            replaced_forwards(forwards | summing_forwards),
            model.get_input_embeddings().register_forward_hook(bf16_embeddings) if summing else nullcontext(),
        ):
            model.compiler = compiler  # the loss uses it for its work on logits
            try:
                return loss(model, tokens_BL)
            finally:
                del model.compiler

    return compiled


class _SaveResidual(CustomGraphPass):
    """Keeps the residual stream after attention for the backward pass, which would otherwise add it up again.

    Both norms' gradients would then read the layer's input, and Inductor would fuse them in a way that reads more.
    """

    def __call__(self, graph: Any) -> None:
        for node in graph.find_nodes(op="call_function", target=torch.ops.aten.add.Tensor):
            if node.meta.get("partitioner_tag") == "is_forward" and node.all_input_nodes[0].op == "placeholder":
                node.meta["recompute"] = CheckpointPolicy.MUST_SAVE

    def uuid(self) -> str:
        return "save-residual-1"  # a part of the key of Inductor's cache
