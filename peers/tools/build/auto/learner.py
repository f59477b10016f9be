"""Holds the run's model on one device as the peer's trainer does, to train and score values of its flat vector.

Shapes: B sequences of L tokens each, plus the token to predict.
"""

import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from msgspec.structs import replace

from peers.machine import memory_plan
from peers.machine.device import probe
from peers.machine.trainer_memory import TrainerSetup
from peers.models.lora.frozen import map_adapted
from peers.models.model import load_vector, vector_parameters, with_shared_bias
from peers.models.reading import Reading
from peers.models.scoring import evaluating
from peers.models.weights import adopted_buffers
from peers.tools.build.auto.text import Sample, Tokens
from peers.tools.build.auto.vectors import new_vector, open_vector
from peers.tools.build.jobs import AutoJob
from peers.training.frozen_weights import FrozenWeights
from peers.training.memory_modes import MemoryModeSelector
from peers.training.step import InnerStep, StepOptions, model_for
from swarm.node.lifecycle.heap import return_freed
from swarm.vector.flatten import gather


class Learner:
    """The model with the peer's inner step. An adapter starts as a new one, and other weights have to be loaded."""

    def __init__(self, job: AutoJob, reading: Reading, boundary: int | None, tell: Callable[[str], None]) -> None:
        """Put the model on the device. Raises DeviceError or ModelError."""
        # In mode `gradient` an inner step would not move the weights.
        charter = replace(job.charter, training=replace(job.charter.training, mode="diloco"))
        self._elements = charter.model.parameters
        device = probe(job.device)
        peer_trainer = job.peer.trainer
        had_nf4 = peer_trainer is not None and "in NF4" in peer_trainer.reason
        setup = TrainerSetup(
            found_kind=device.kind,
            on_accelerator=device.kind != "cpu",
            device_bytes=device.memory_bytes,
            has_bf16="bf16" in device.precisions,
            has_fp16="fp16" in device.precisions,
            is_integrated=device.is_integrated,
            memory_bytes=job.memory_bytes,
            frozen="nf4" if had_nf4 else "auto",
        )

        frozen = None
        selector = None
        if charter.model.is_adapter:
            model = map_adapted(Path(job.frozen), charter.model.adapter)
            frozen = FrozenWeights(
                model, memory_plan.choose_adapter_layout(charter, setup), device, is_auto=not had_nf4
            )
            tell(frozen.description)
        else:
            selector = MemoryModeSelector(charter, setup, device)
            model = model_for(charter.model.config_json, memory_mode=selector.memory_mode)
            tell(f"all weights {selector.description}")
        model.load_state_dict(adopted_buffers(charter.model, job.files_folder), strict=False)
        self.model: Any = model if charter.model.is_adapter else with_shared_bias(model)

        options = StepOptions(
            boundary=boundary,
            bos=reading.bos,
            frozen=frozen,
            mode_selector=selector,
            host_bytes=0 if selector is None else selector.host_bytes,
        )
        self.step = InnerStep(self.model, charter.training, device, options)
        if frozen is not None and peer_trainer is not None:
            micro_batch, is_checkpointing = self.step.accumulator.setting
            self.step.accumulator.setting = (min(micro_batch, max(1, peer_trainer.micro_batch)), is_checkpointing)

    def load(self, path: Path) -> None:
        """Give the model the vector in a file."""
        load_vector(self.model, open_vector(path))

    def save(self, path: Path) -> None:
        """Write the model's vector to a file."""
        with new_vector(path, self._elements) as vector_N:
            gather(vector_parameters(self.model), vector_N)

    def train(self, tokens_BL: Tokens, learning_rate: float, beta1: float) -> float:
        """Make one step, and return its loss in nats per token."""
        for group in self.step.inner.param_groups:
            group["lr"] = learning_rate
            if "betas" in group:  # Muon's groups have none
                group["betas"] = (beta1, *group["betas"][1:])
        return float(self.step(torch.from_numpy(tokens_BL).to(self.step.device.kind)))

    def score(self, sample: Sample) -> tuple[float, ...]:
        """Return the bits that the model needs for each sequence."""
        self.model.zero_grad(set_to_none=True)
        return_freed(torch.float32.itemsize * self._elements)
        bits: list[float] = []
        with evaluating(self.model), self.step.accumulator.autocast():
            for row_1L in torch.from_numpy(sample.tokens_HL).split(1):
                nats_1L = self.step.token_nats(self.model, row_1L.to(self.step.device.kind))
                bits.append(float(nats_1L.sum()) / math.log(2))
        return tuple(bits)
