"""Compiles the built-in trainer's steps with `torch.compile` where that makes them faster: both ways are timed.

Accelerators gain much, so compiling is tried before the first round. A processor gains little and compiles for a minute
or more: there compiling is tried only after the trainer has worked for a while. Compiled code is kept in the trainer's
scratch folder for the next start.

Layers are compiled one by one, and equal ones share their code. One graph of the whole model would take longer with
every layer, and would return all gradients at once, beside the sums of earlier micro-batches.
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
from peers.models.torch_modes import standing_in
from peers.training.accumulation import Accumulator, Setting
from peers.training.attempts import Failed, clean_up
from peers.training.summing import bf16_embeddings, summing_forward
from swarm.clock import process_s, thread_cpu_s

WORTH_AFTER_S = 1800.0
"""Seconds of work before a processor compiles, and before any device compiles for another micro-batch."""
_MIN_TIMED, _MAX_TIMED, _TIMED_S = 3, 15, 1.0
"""Gradients timed each way. Short ones vary more, and get more turns within so many seconds."""
TINY_PARAMETERS = 2_000_000
_REMEDY = "; for faster steps, install g++ and Python's headers (python3-dev)"


class StepCompiler:
    """Attempts to compile one loss. All ranks make the same calls, and come to the same outcome."""

    def __init__(
        self, accumulator: Accumulator, make: Callable[[], Loss], model: Any, device: Device, shape: tuple[int, int]
    ) -> None:
        """`make` gives a compiled loss for the present setting. `shape` is that of this rank's tokens in a step."""
        self._accumulator = accumulator
        self._make = make
        self._model = model
        self._device = device
        self._shape = shape
        self._tried: Setting | None = None
        self._tried_s = process_s()
        self.unused: set[torch.Tensor] = set()
        """Parameters that get no gradient in a plain pass. With one of zeros, weight decay would shrink them."""

    @property
    def is_due(self) -> bool:
        """Whether the present setting is untried, and compiling takes little time beside the time worked."""
        return self._tried != self._accumulator.setting and process_s() - self._tried_s > WORTH_AFTER_S

    def attempt(self) -> str:
        """Compiles the loss, and returns the outcome in words. The model's weights stay as they are.

        Raises:
            NoMemoryError: not even a plain pass fits.
        """
        accumulator = self._accumulator
        tokens_BL = torch.randint(self._model.get_input_embeddings().weight.shape[0], self._shape)
        accumulator.compiled, first = None, accumulator.setting
        # Two micro-batches stand for all, since the second one finds gradients in place.
        accumulator.backward(tokens_BL[: 2 * accumulator.micro_batch])  # finds out how many sequences fit
        self.unused = {each for each in self._model.parameters() if each.grad is None}
        if self._device.kind == "cpu":
            torch._inductor.config.compile_threads = torch.get_num_threads()  # pyright: ignore
        plain, accumulator.setting = accumulator.setting, first  # compiled passes need less memory
        while True:
            torch.compiler.reset()  # after eight variants of a function, torch would silently stop compiling it
            accumulator.compiled = compiled = self._make()
            rows = 2 * accumulator.micro_batch
            timed = accumulator.attempt(tokens_BL[:rows]) or self._timed(tokens_BL[:rows], compiled)
            if not (isinstance(timed, Failed) and timed.is_out_of_memory and accumulator.shrink(rows, timed.cause)):
                break
        clean_up(self._model)  # the cache has the blocks of both ways
        self._tried, self._tried_s = accumulator.setting, process_s()
        if isinstance(timed, Failed):
            why = "that needs more memory" if timed.is_out_of_memory else "torch cannot do that here"
            remedy = _REMEDY if re.search(r"C(\+\+)? compiler|Python\.h", timed.cause) else ""
            outcome = f"steps are not compiled, for {why} ({timed.cause}){remedy}"
        elif timed is None:
            return "steps are compiled"
        elif accumulator.ranks.broadcast(timed < 1):
            return f"steps are compiled, and take {timed:.0%} of the time"
        else:
            outcome = "steps are not compiled: that would not make them faster"
        accumulator.compiled, accumulator.setting, self._tried = None, plain, plain
        return outcome

    def _timed(self, tokens_BL: torch.Tensor, compiled: Loss) -> float | Failed | None:
        """A compiled gradient's time, divided by a plain one's; None if only the compiled one fits.

        The two ways take turns, since a shared machine changes its speed.
        """
        plain: list[float] = []
        quick: list[float] = []
        agree = self._accumulator.ranks.broadcast
        while len(plain) < _MIN_TIMED or agree(len(plain) < _MAX_TIMED and sum(plain) < _TIMED_S):
            plain_s, compiled_s = self._gradient_s(tokens_BL, None), self._gradient_s(tokens_BL, compiled)
            if isinstance(compiled_s, Failed):
                return compiled_s
            if isinstance(plain_s, Failed):
                return None
            plain.append(plain_s)
            quick.append(compiled_s)
        plain_s = median(plain)
        return median(quick) / max(plain_s, 1e-9)

    def _gradient_s(self, tokens_BL: torch.Tensor, compiled: Loss | None) -> float | Failed:
        # On a shared CPU, wall time often makes the slower way look faster.
        now_s = thread_cpu_s if self._device.kind == "cpu" else process_s
        self._accumulator.compiled = compiled
        wait_for(self._device)
        began_s = now_s()
        if (failed := self._accumulator.attempt(tokens_BL)) is not None:
            return failed
        wait_for(self._device)
        return now_s() - began_s


def compile_as_one_graph(loss: Loss) -> Loss:
    """For a tiny model on a CPU, whose pass would take 6 % longer with a call for each layer."""
    compiler: Any = cache(partial(torch.compile, dynamic=False))

    def compiled(model: Any, tokens_BL: torch.Tensor) -> Any:
        return compiler(loss)(model, tokens_BL)

    return compiled


def compile_by_layer(loss: Loss, model: Any, summing: Sequence[nn.Module] = ()) -> Loss:
    """The loss with compiled layers, final norm and work on logits. Outside of its calls the model stays plain."""
    options: Any = {"joint_custom_post_pass": _SaveResidual()} if summing else None
    compiler = cache(partial(torch.compile, dynamic=False, options=options))
    children = list(model.get_decoder().children())
    modules = [layer for each in children if isinstance(each, nn.ModuleList) for layer in each]
    modules += [each for each in children if "Norm" in type(each).__name__]

    def compiled(model: Any, tokens_BL: torch.Tensor) -> Any:
        # `torch.compile` refuses some Pythons, so it is first called in a pass, whose failure all ranks hear of.
        forwards = {each: compiler(each.forward) for each in modules}
        with (
            standing_in(forwards | {each: summing_forward(each) for each in summing}),
            model.get_input_embeddings().register_forward_hook(bf16_embeddings) if summing else nullcontext(),
        ):
            model.compiler = compiler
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
