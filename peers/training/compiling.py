"""Compiles the built-in trainer's steps with `torch.compile` where that makes them faster: both ways are timed.

Accelerators gain much, so compiling is tried before the first round. A processor gains little and compiles for a minute
or more: there compiling is tried only after the trainer has worked for a while. Compiled code is kept in the trainer's
scratch folder for the next start.
"""

from statistics import median
from typing import Any

import torch

from peers.machine.accelerator import Device
from peers.machine.device import wait_for
from peers.models.loss import Loss
from peers.training.accumulation import Accumulator
from swarm.charter.manifest import Training
from swarm.clock import process_s
from swarm.errors import DeviceError

WORTH_AFTER_S = 1800.0
"""Seconds of work before a processor compiles."""
_TIMED = 3
"""Gradients timed each way."""


class Compiling:
    """One attempt."""

    def __init__(self, accumulator: Accumulator, loss: Loss, model: Any, device: Device, training: Training) -> None:
        self._accumulator = accumulator
        self._loss = loss
        self._model = model
        self._device = device
        self._training = training
        self._began_s = process_s()
        self._is_tried = False

    @property
    def is_due(self) -> bool:
        """Whether compiling takes little time beside the time that the trainer has worked."""
        return not self._is_tried and process_s() - self._began_s > WORTH_AFTER_S

    def attempt(self) -> str:
        """Compiles the loss, and returns the outcome in words. The model's weights stay as they are."""
        self._is_tried = True
        words = self._model.get_input_embeddings().weight.shape[0]
        shape = (self._training.batch_size, self._training.sequence_length + 1)
        tokens_BL = torch.randint(words, shape)
        plain_s = self._gradient_s(tokens_BL)  # also finds out how many sequences fit
        if self._device.kind == "cpu":
            torch._inductor.config.compile_threads = torch.get_num_threads()  # pyright: ignore
        self._accumulator.compiled = torch.compile(self._loss, dynamic=False)
        try:
            compiled_s = self._gradient_s(tokens_BL)
        except DeviceError:
            raise
        except Exception as error:  # noqa: BLE001 - compilers fail in many ways, and none of them matters
            self._accumulator.compiled = None
            cause = next(iter(str(error).splitlines()), type(error).__name__)
            return f"steps are not compiled, for torch cannot do that here ({cause})"
        finally:
            self._model.zero_grad(set_to_none=True)
        if compiled_s >= plain_s:
            self._accumulator.compiled = None
            return "steps are not compiled: that would not make them faster"
        return f"steps are compiled, and take {compiled_s / plain_s:.0%} of the time"

    def _gradient_s(self, tokens_BL: torch.Tensor) -> float:
        self._accumulator.backward(tokens_BL)
        taken: list[float] = []
        for _ in range(_TIMED):
            wait_for(self._device)
            began_s = process_s()
            self._accumulator.backward(tokens_BL)
            wait_for(self._device)
            taken.append(process_s() - began_s)
        return median(taken)
