"""Runs the trainer's own step on fake CUDA tensors, and counts it."""

import gc
import json
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from msgspec.structs import replace
from torch._dynamo.eval_frame import _debug_get_cache_entry_list
from torch._subclasses.fake_tensor import FakeTensorMode

from peers.machine.accelerator import Device, FrozenFormat, MemoryMode, Precision
from peers.machine.trainer_memory import AdapterLayout
from peers.models.lora import frozen
from peers.models.lora.adapter import add_adapter
from peers.training.accumulation import Setting
from peers.training.compiling import _OnlyCompiledFits
from peers.training.frozen_weights import FrozenWeights
from peers.training.held_out import HeldOutText
from peers.training.step import InnerStep, StepOptions, model_for
from tests.lab.adapter_memory.cases import TRACKED
from tests.lab.cuda.cards import RTX_4090, RUNS
from tests.lab.cuda.driverless import METER
from tests.lab.cuda.meter import Kernel
from tests.lab.sizes.tracker import fake_weights

_FAKE = FakeTensorMode(allow_non_fake_inputs=True)


@dataclass(frozen=True, kw_only=True)
class Case:
    run: str = "default"
    layers: int = 3
    memory_mode: MemoryMode = "float32"
    frozen: FrozenFormat | None = None
    """With a form, an adapter is trained."""
    optimizer: str = ""
    """By default the run's."""
    precision: Precision = "bf16"
    setting: Setting = (1, False)
    is_compiled: bool = False
    memory_bytes: int = RTX_4090.memory_bytes


@dataclass(frozen=True)
class Counts:
    """The kernels of a step with two micro-batches. The second one adds to gradients, like all later ones."""

    first: list[Kernel]
    later: list[Kernel]
    optimizer: list[Kernel]
    waits: dict[str, int]
    peak_bytes: int
    """Of the passes, with weights and optimizer state."""


@contextmanager
def step_of(case: Case) -> Generator[InnerStep]:
    """Yield the trainer's step for a case, on a fake card and with the meter running."""
    run = RUNS[case.run]
    card = Device("cuda", "a fake card", case.memory_bytes, (case.precision,))
    recipe = replace(run.training.recipe, optimizer=case.optimizer or run.training.recipe.optimizer)
    config = json.loads(run.model.config_json) | {"num_hidden_layers": case.layers}
    model = model_for(json.dumps(config), is_sharded=True)
    weights = None
    if case.frozen:
        frozen.freeze(model)
        add_adapter(model, TRACKED[0].charter.model.adapter)
        weights = FrozenWeights(model, AdapterLayout(case.frozen, case.precision, uses_checkpointing=True), card)
    with _FAKE, METER, patch.object(frozen, "MOVE_PIECE_ELEMENTS", 2**40), patch.object(frozen, "forget_pages"):
        if case.memory_mode == "float32":
            with torch.device("cuda"):
                fake_weights(model)
        options = StepOptions(memory_mode=case.memory_mode, precision=case.precision, boundary=0, frozen=weights)
        yield InnerStep(model, replace(run.training, recipe=recipe), card, options)


def count(case: Case) -> Counts:
    """Run one step, and return its counts. Held-out text is scored afterwards as a check, but not counted."""
    gc.collect()
    others_bytes = METER.live_bytes
    marks = list[tuple[int, int]]()

    def marking(work: Any) -> Any:
        def marked(*arguments: Any) -> Any:
            marks.append((len(METER.kernels), METER.peak_bytes))
            return work(*arguments)

        return marked

    with step_of(case) as step:
        accumulator = step.accumulator
        tokens_BL = np.ones((2 * case.setting[0], step.training.sequence_length + 1), int)
        accumulator.setting = case.setting
        step.make_states()
        if case.is_compiled:
            outcome = compile_step(step)
            assert outcome == "steps are compiled", outcome
        accumulator.autocast = marking(accumulator.autocast)
        step.updater.step = marking(step.updater.step)
        METER.reset()
        with torch.compiler.set_stance("fail_on_recompile"):
            step(torch.from_numpy(tokens_BL))
            second, _ = marks[1]  # where the second micro-batch begins
            end, peak_bytes = marks[-1]  # where the optimizer begins
            kernels = METER.kernels
            parts = kernels[:second], kernels[second:end], kernels[end:]
            counts = Counts(*parts, dict(METER.waits), peak_bytes - others_bytes)
            assert HeldOutText(tokens_BL[:1], step).nats_of(step.model) is not None
        assert (accumulator.compiled is not None) == case.is_compiled
    return counts


def compile_step(step: InnerStep) -> str:
    """Return the trainer's sentence on compiling. This leaves out the search and the timing, which mean nothing here.

    Cases share compiled code, to save minutes.
    """
    step.compiler._shape = step.accumulator.micro_batch, step.training.sequence_length + 1
    layer = type(step.model.get_decoder().layers[0]).forward.__code__
    variants = len(_debug_get_cache_entry_list(layer))

    def plain_pass(_: Any) -> None:
        for parameter in step.model.parameters():
            parameter.grad = torch.empty_like(parameter) if parameter.requires_grad else None

    with (
        patch.object(step.accumulator, "backward", plain_pass),
        patch.object(step.compiler, "_compare_times", return_value=_OnlyCompiledFits()),
        patch("torch.compiler.reset"),
        torch._dynamo.config.patch(recompile_limit=256),
    ):
        outcome = step.compile()
    # Under an adapter the first layer differs, since its input needs no gradient.
    assert len(_debug_get_cache_entry_list(layer)) <= variants + 2, "equal layers do not share their code"
    return outcome
