"""Takes the buffers of a loop's model through the rounds.

The vector is read from and written to a copy of each buffer. Statistics have another form there (`layout.py`), and a
module may replace its buffer with a new tensor in any step.
"""

import logging
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from typing import NamedTuple

import torch
from torch import Tensor, nn

from swarm.charter.model import Model
from swarm.diloco.layout import Layout, from_vector_form, is_statistic, schema_key, to_vector_form
from swarm.diloco.parameters import find_vector, saved_name, shared_parameters, unwrap_model
from swarm.errors import ModelError
from swarm.text.escaping import printable

_log = logging.getLogger("tapestry")
_ROUTER_BIASES = ("e_score_correction_bias", "expert_bias")
"""Their names in `transformers`. Runs have them in their schema, so a new name needs a new key in the config."""
_REMEDY = "build the model whose file the founder has adopted"


class _Slot(NamedTuple):
    module: nn.Module
    attribute: str

    @property
    def tensor(self) -> Tensor:
        return getattr(self.module, self.attribute)

    def checksum(self) -> float | None:
        """None unless this is a plain floating-point buffer of the `state_dict`."""
        held = getattr(self.module, self.attribute, None)
        if type(held) is not Tensor or self.attribute in self.module._non_persistent_buffers_set:  # pyright: ignore[reportPrivateUsage]
            return None
        if not held.is_floating_point() or held.is_meta or held.layout != torch.strided:
            return None
        return float(held.detach().float().nan_to_num(0.0, 0.0, 0.0).square().sum())


class Buffers:
    """A model's buffers. Those that are `shared` are a part of the vector, under the names of the founder's file."""

    def __init__(self, model: nn.Module | None = None, shared: Mapping[str, _Slot] | None = None) -> None:
        self._shared = shared or {}
        self.copies = {
            schema_key(name): to_vector_form(name, slot.tensor.detach()).clone(memory_format=torch.contiguous_format)
            for name, slot in self._shared.items()
        }
        slots, taken = {} if model is None else _slots(model), set(self._shared.values())
        self._watched = {name: (slot, slot.checksum()) for name, slot in slots.items() if slot not in taken}

    def read(self) -> None:
        """Brings the copies up to date."""
        for name, slot in self._shared.items():
            self.copies[schema_key(name)].copy_(to_vector_form(name, slot.tensor.detach()))

    def write(self, *, statistics: bool = True) -> None:
        """Gives the model the values of the copies."""
        for name, slot in self._shared.items():
            if statistics or not is_statistic(name):
                slot.tensor.detach().copy_(from_vector_form(name, self.copies[schema_key(name)]))

    @contextmanager
    def written(self) -> Generator[None]:
        """As `write`, and restores the model's own values on exit."""
        before = [(slot, slot.tensor.detach().clone()) for slot in self._shared.values()]
        try:
            self.write()
            yield
        finally:
            for slot, values in before:
                slot.tensor.detach().copy_(values)

    def warn_of_unshared(self) -> None:
        """On its first call, names a buffer that the steps so far have changed and the run does not share."""
        watched, self._watched = self._watched, {}
        if changed := [name for name, (slot, before) in watched.items() if slot.checksum() != before]:
            _log.warning(
                "training changes %s, which this run neither averages nor exports (%d such buffers). A run that does "
                "begins with `tapestry found --adopt FILE`, where FILE has the model's whole state_dict",
                changed[0],
                len(changed),
            )


def router_biases(model: nn.Module) -> dict[str, _Slot]:
    """The buffers by which routers such as DeepSeek's balance their experts."""
    return {
        saved_name(name): slot
        for name, slot in _slots(model).items()
        if slot.attribute in _ROUTER_BIASES and not isinstance(slot.tensor, nn.Parameter)
    }


def vector_by_config(model: nn.Module, charter: Model) -> tuple[dict[str, Tensor], Buffers]:
    """The vector of a run without named tensors, with the copies of its buffers. Raises like `find_vector`."""
    if not charter.shares_bias:
        return find_vector(model, charter), Buffers(model)
    buffers = Buffers(model, router_biases(model))
    return shared_parameters(model) | buffers.copies, buffers


def vector_by_layout(model: nn.Module, layout: Layout) -> tuple[dict[str, Tensor], Buffers]:
    """The run's vector in a model, with the copies of its buffers. Also loads the founder's constants.

    Raises:
        ModelError: the model lacks a tensor of the run, has it in another shape or twice, or trains another one.
    """
    slots = _slots(model)
    slots |= {saved_name(name): slot for name, slot in slots.items()}

    def slot_of(name: str, shape: tuple[int, ...]) -> _Slot:
        if (slot := slots.get(name) or slots.get(saved_name(name))) is None:
            raise ModelError(f"the run has the tensor {printable(name)}, and this model does not: {_REMEDY}")
        if (own := tuple(slot.tensor.shape)) != shape:
            raise ModelError(f"{name} has the shape {own} in this model, and {shape} in the run: {_REMEDY}")
        return slot

    shared = {name: slot_of(name, entry.shape) for name, entry in layout.shared.items()}
    names: dict[int, str] = {}
    for name, slot in shared.items():
        if (first := names.setdefault(id(slot.tensor), name)) != name:
            raise ModelError(
                f"this model ties {name} to {first}, and the run has both: untie them, or found the run with a file "
                "from safetensors.torch.save_model, which writes a tied tensor once"
            )
    for name, parameter in unwrap_model(model).named_parameters():
        if parameter.requires_grad and id(parameter) not in names:
            raise ModelError(f"this model trains {name}, which the run does not share: freeze it, or {_REMEDY}")
    for name, values in layout.constants.items():
        if saved_name(name) in slots:  # a state_dict may also have a module's extra state
            slot_of(name, tuple(values.shape)).tensor.detach().copy_(values)
    direct = {
        name: slot.tensor
        for name, slot in shared.items()
        if isinstance(slot.tensor, nn.Parameter) and not is_statistic(name)
    }
    buffers = Buffers(model, {name: slot for name, slot in shared.items() if name not in direct})
    return direct | buffers.copies, buffers


def _slots(model: nn.Module) -> dict[str, _Slot]:
    """Parameters and buffers; a tied one under each of its names."""
    return {
        name: _Slot(module, name.rpartition(".")[2])
        for path, module in unwrap_model(model).named_modules(remove_duplicate=False)
        for named in (module.named_parameters, module.named_buffers)
        for name, _ in named(path, recurse=False, remove_duplicate=False)
    }
