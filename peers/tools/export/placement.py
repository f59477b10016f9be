"""Lets `tapestry eval` and `tapestry sample` compute on the device, and in the precision, that a trainer would use.

An accelerator gets a copy of the loaded model. The original stays on the CPU with its exact weights, so it can take
over at any time if the accelerator's memory runs out.
"""

import copy
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from transformers.pytorch_utils import Conv1D

from peers.machine.accelerator import Device, DeviceChoice, cpu
from peers.machine.device import DTYPES, cause_of, is_out_of_memory, keep_within_free, probe, release_memory
from peers.machine.drivers import hide_integrated
from peers.models.experts import cast_experts
from peers.models.torch_modes import float32_output
from peers.tools.export.loading import LoadedModel
from swarm.errors import DeviceError, ModelError, TapestryError


class Placement:
    """Runs work on the accelerator. With `--device auto`, it continues on the CPU if that cannot be used."""

    def __init__(self, choice: DeviceChoice, warn: Callable[[str], None]) -> None:
        """Start the device. Raises DeviceError if the user has named one that does not start."""
        self._choice = choice
        self._warn = warn
        self._model_on_device: Any = None
        hide_integrated(Path("/"))
        try:
            self.device = probe(choice)
        except DeviceError as error:
            self._fall_back(f"the accelerator does not start ({error})", "see `tapestry doctor`")

    @property
    def json_fields(self) -> dict[str, str]:
        """Where and how the last work was computed."""
        return {"device": self.device.kind, "precision": self.device.precision}

    def run[T](self, loaded: LoadedModel, work: Callable[[LoadedModel], T]) -> T:
        """Return the result of `work` for the model, which stays on the device until `release`.

        Raises:
            DeviceError: The model does not fit into the device that the user has named.
        """
        if self.device.kind == "cpu":
            return work(loaded)
        try:
            if self._model_on_device is None:
                keep_within_free(self.device)
                self._model_on_device = _copy_to(self.device, loaded.model)
            return work(replace(loaded, model=self._model_on_device))
        except (TapestryError, RuntimeError, MemoryError) as error:
            # Writing and tasks report a library's error in words of their own, which hides a shortage of memory.
            original = error.__context__ if isinstance(error, TapestryError) and error.__context__ else error
            if is_out_of_memory(original):
                cause = cause_of(original)
                del original  # its traceback holds tensors
            elif isinstance(error, ModelError):  # Some models overflow in 16 bits, although their weights are sound.
                computing = f"{self.device.name} has computed in {self.device.precision}"
                raise ModelError(f"{error}. {computing}, so also try --device cpu, which uses fp32") from None
            else:
                raise

        self.release()
        self._fall_back(f"the model does not fit into the memory of {self.device.name} ({cause})", "free some")
        return work(loaded)

    def release(self) -> None:
        """Free the device. The next work gets a new copy of the model, with the weights that it has by then."""
        if self.device.kind != "cpu":
            self._model_on_device = None
            release_memory()

    def _fall_back(self, problem: str, remedy: str) -> None:
        if self._choice != "auto":
            raise DeviceError(f"--device {self._choice}: {problem}: {remedy}, or give --device cpu") from None
        self._warn(f"the CPU computes, because {problem}")
        self.device = cpu()


def _copy_to(device: Device, model: Any) -> Any:
    """Return a copy of a model that computes on an accelerator under autocast, and returns float32 logits."""
    dtype = DTYPES[device.precision]
    # Autocast would round the matrices of linear layers for each product, so they can be stored in half the space.
    matrices = {id(module.weight) for module in model.modules() if type(module) in (nn.Linear, Conv1D)}
    matrices -= {id(module.weight) for module in model.modules() if isinstance(module, nn.Embedding)}

    # `deepcopy` takes the tensors from this table instead of copying them on the CPU, and keeps tied ones tied.
    moved: dict[int, Tensor] = {id(buffer): buffer.to(device.kind) for buffer in model.buffers()}
    for parameter in model.parameters():
        weights = parameter.detach().to(dtype) if id(parameter) in matrices else parameter.detach()
        moved[id(parameter)] = nn.Parameter(weights.to(device.kind), requires_grad=False)
    placed = copy.deepcopy(model, moved)

    if device.precision != "fp32":
        cast_experts(placed)
        placed.get_output_embeddings().register_forward_hook(float32_output)
        # lm-evaluation-harness turns autocast off around its calls, so the model has to turn it on itself.
        placed.forward = torch.autocast(device.kind, dtype, cache_enabled=False)(placed.forward)
    return placed
