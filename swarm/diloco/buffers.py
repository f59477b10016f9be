"""Lets the buffers of a loop's model, such as running statistics, be averaged like its parameters.

The run's vector includes a stable copy of each shared buffer, and `SwarmOptimizer` synchronises the copies with the
model around each update and base. Copies are needed because a module may replace its buffer with a new tensor in any
step, and because statistics have a different form in the vector (`layout.py`).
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
"""The names of these buffers in `transformers`. They are in runs' schemas, so a new one needs a new config key."""
_REMEDY = "build the model whose file the founder has adopted"


class _Slot(NamedTuple):
    """The attribute of a module that holds a tensor. It stays valid when the module replaces that tensor."""

    module: nn.Module
    attribute: str

    @property
    def tensor(self) -> Tensor:
        return getattr(self.module, self.attribute)

    def checksum(self) -> float | None:
        """Return a checksum if this is a dense floating-point buffer of the `state_dict`, and None otherwise."""
        tensor = getattr(self.module, self.attribute, None)
        if type(tensor) is not Tensor or self.attribute in self.module._non_persistent_buffers_set:  # pyright: ignore[reportPrivateUsage]
            return None
        if not tensor.is_floating_point() or tensor.is_meta or tensor.layout != torch.strided:
            return None
        return float(tensor.detach().float().nan_to_num(0.0, 0.0, 0.0).square().sum())


class Buffers:
    """Keeps the copies of a model's shared buffers, and watches the other buffers for changes.

    `shared` holds the buffers that are part of the vector, under their names in the founder's file.
    """

    def __init__(self, model: nn.Module | None = None, shared: Mapping[str, _Slot] | None = None) -> None:
        self._shared = shared or {}
        self.copies: dict[str, Tensor] = {}
        """The tensors that stand for the shared buffers in the vector, by schema key."""
        for name, slot in self._shared.items():
            values = to_vector_form(name, slot.tensor.detach())
            self.copies[schema_key(name)] = values.clone(memory_format=torch.contiguous_format)

        all_slots = {} if model is None else _find_slots(model)
        shared_slots = set(self._shared.values())
        self._watched = {name: (slot, slot.checksum()) for name, slot in all_slots.items() if slot not in shared_slots}

    def read(self) -> None:
        """Update the copies from the model."""
        for name, slot in self._shared.items():
            self.copies[schema_key(name)].copy_(to_vector_form(name, slot.tensor.detach()))

    def write(self, *, statistics: bool = True) -> None:
        """Update the model from the copies, leaving out the running statistics if `statistics` is false."""
        for name, slot in self._shared.items():
            if statistics or not is_statistic(name):
                slot.tensor.detach().copy_(from_vector_form(name, self.copies[schema_key(name)]))

    @contextmanager
    def temporarily_written(self) -> Generator[None]:
        """Give the model the values of the copies for the duration of a `with` block."""
        backups = [(slot, slot.tensor.detach().clone()) for slot in self._shared.values()]
        try:
            self.write()
            yield
        finally:
            for slot, backup in backups:
                slot.tensor.detach().copy_(backup)

    def warn_of_unshared(self) -> None:
        """Warn if training has changed a buffer that the run does not share. Only the first call checks this."""
        watched = self._watched
        self._watched = {}
        changed = [name for name, (slot, checksum) in watched.items() if slot.checksum() != checksum]
        if changed:
            _log.warning(
                "training changes %s, which this run neither averages nor exports (%d such buffers). A run that does "
                "begins with `tapestry found --adopt FILE`, where FILE has the model's whole state_dict",
                changed[0],
                len(changed),
            )


def router_biases(model: nn.Module) -> dict[str, _Slot]:
    """Return the buffers with which mixture-of-experts routers, such as DeepSeek's, balance their experts."""
    return {
        saved_name(name): slot
        for name, slot in _find_slots(model).items()
        if slot.attribute in _ROUTER_BIASES and not isinstance(slot.tensor, nn.Parameter)
    }


def vector_by_config(model: nn.Module, charter: Model) -> tuple[dict[str, Tensor], Buffers]:
    """Return the tensors of the vector and the model's buffers, for a run that has no layout of named tensors.

    Raises:
        ModelError: The model does not match the charter (see `find_vector`).
    """
    if not charter.shares_bias:
        return find_vector(model, charter), Buffers(model)
    buffers = Buffers(model, router_biases(model))
    return shared_parameters(model) | buffers.copies, buffers


def vector_by_layout(model: nn.Module, layout: Layout) -> tuple[dict[str, Tensor], Buffers]:
    """Return the tensors of the vector and the model's buffers, and load the founder's constants into the model.

    Raises:
        ModelError: The model lacks a tensor of the run, has it in another shape, ties two of them, or trains a
            parameter that the run does not share.
    """
    slots = _find_slots(model)
    slots |= {saved_name(name): slot for name, slot in slots.items()}
    shared = {name: _match_slot(slots, name, entry.shape) for name, entry in layout.shared.items()}
    _check_shared_tensors(model, shared)

    for name, values in layout.constants.items():
        if saved_name(name) in slots:  # a state_dict may also have a module's extra state
            _match_slot(slots, name, tuple(values.shape)).tensor.detach().copy_(values)

    # Ordinary parameters are in the vector directly. Everything else goes through a copy.
    parameters = {
        name: slot.tensor
        for name, slot in shared.items()
        if isinstance(slot.tensor, nn.Parameter) and not is_statistic(name)
    }
    buffers = Buffers(model, {name: slot for name, slot in shared.items() if name not in parameters})
    return parameters | buffers.copies, buffers


def _match_slot(slots: Mapping[str, _Slot], name: str, shape: tuple[int, ...]) -> _Slot:
    """Return the model's slot for a tensor of the founder's file, or raise ModelError if it has no matching one."""
    slot = slots.get(name)
    if slot is None:
        slot = slots.get(saved_name(name))
    if slot is None:
        raise ModelError(f"the run has the tensor {printable(name)}, and this model does not: {_REMEDY}")

    own_shape = tuple(slot.tensor.shape)
    if own_shape != shape:
        raise ModelError(f"{name} has the shape {own_shape} in this model, and {shape} in the run: {_REMEDY}")
    return slot


def _check_shared_tensors(model: nn.Module, shared: Mapping[str, _Slot]) -> None:
    """Check that the shared tensors are all distinct, and that they include every trainable parameter."""
    names_by_id: dict[int, str] = {}
    for name, slot in shared.items():
        first_name = names_by_id.setdefault(id(slot.tensor), name)
        if first_name != name:
            raise ModelError(
                f"this model ties {name} to {first_name}, and the run has both: untie them, or found the run with a "
                "file from safetensors.torch.save_model, which writes a tied tensor once"
            )

    for name, parameter in unwrap_model(model).named_parameters():
        if parameter.requires_grad and id(parameter) not in names_by_id:
            raise ModelError(f"this model trains {name}, which the run does not share: freeze it, or {_REMEDY}")


def _find_slots(model: nn.Module) -> dict[str, _Slot]:
    """Return the slots of all parameters and buffers by name. A tied tensor appears under each of its names."""
    slots: dict[str, _Slot] = {}
    for path, module in unwrap_model(model).named_modules(remove_duplicate=False):
        parameters = module.named_parameters(path, recurse=False, remove_duplicate=False)
        buffers = module.named_buffers(path, recurse=False, remove_duplicate=False)
        for name, _ in (*parameters, *buffers):
            slots[name] = _Slot(module, name.rpartition(".")[2])
    return slots
