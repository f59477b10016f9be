"""Lets the buffers of a loop's model, such as running statistics, be averaged like its parameters.

The run's vector includes a stable copy of each shared buffer, and `SwarmOptimizer` synchronises the copies with the
model around each update and base. Copies are needed because a module may replace its buffer with a new tensor in any
step, and because statistics have a different form in the vector (`layout.py`).
"""

import logging
from collections.abc import Generator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from swarm.charter.model import Model
from swarm.diloco.layout import Layout, from_vector_form, is_statistic, schema_key, to_vector_form
from swarm.diloco.local_parameters import NO_LOCAL_PARAMETERS, LocalParameters
from swarm.diloco.model_names import Slot, find_slots, match_slots, saved_name, unwrap_model
from swarm.diloco.parameters import LOCAL_REMEDY, find_vector, match_charter, shared_parameters
from swarm.errors import ModelError
from swarm.text.escaping import printable

_log = logging.getLogger("tapestry")
_ROUTER_BIASES = ("e_score_correction_bias", "expert_bias")
"""The names of these buffers in `transformers`. They are in runs' schemas, so a new one needs a new config key."""
_REMEDY = "build the model whose file the founder has adopted"


class Buffers:
    """Keeps the copies of a model's shared buffers, and watches the other buffers for changes.

    `shared` holds the buffers that are part of the vector, under their names in the founder's file. Those that are
    `local` are meant to change, and are not watched.
    """

    def __init__(
        self,
        model: nn.Module | None = None,
        shared: Mapping[str, Slot] | None = None,
        local: LocalParameters = NO_LOCAL_PARAMETERS,
    ) -> None:
        self._shared = shared or {}
        self.copies: dict[str, Tensor] = {}
        """The tensors that stand for the shared buffers in the vector, by schema key."""
        for name, slot in self._shared.items():
            values = to_vector_form(name, slot.tensor.detach())
            self.copies[schema_key(name)] = values.clone(memory_format=torch.contiguous_format)

        all_slots = {} if model is None else find_slots(model)
        shared_slots = set(self._shared.values())
        self._watched = {
            name: (slot, slot.checksum())
            for name, slot in all_slots.items()
            if slot not in shared_slots and slot.tensor not in local
        }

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


def router_biases(model: nn.Module) -> dict[str, Slot]:
    """Return the buffers with which mixture-of-experts routers, such as DeepSeek's, balance their experts."""
    return {
        saved_name(name): slot
        for name, slot in find_slots(model).items()
        if slot.attribute in _ROUTER_BIASES and not isinstance(slot.tensor, nn.Parameter)
    }


def vector_by_config(
    model: nn.Module, charter: Model, local: LocalParameters = NO_LOCAL_PARAMETERS
) -> tuple[dict[str, Tensor], Buffers]:
    """Return the tensors of the vector and the model's buffers, for a run that has no layout of named tensors.

    Raises:
        ModelError: The model does not match the charter (see `find_vector`).
    """
    if not charter.shares_bias:
        return find_vector(model, charter, local), Buffers(model, local=local)

    biases = router_biases(model)
    local_biases = {name: slot.tensor for name, slot in biases.items() if slot.tensor in local}
    buffers = Buffers(model, {name: slot for name, slot in biases.items() if name not in local_biases}, local)
    named = shared_parameters(model) | buffers.copies | local_biases
    vector = match_charter([named], charter, local)
    return local.without_local(named) if vector is None else vector, buffers  # the node refuses another model


def vector_by_layout(
    model: nn.Module, layout: Layout, local: LocalParameters = NO_LOCAL_PARAMETERS
) -> tuple[dict[str, Tensor], Buffers]:
    """Return the tensors of the vector and the model's buffers, and load the founder's constants into the model.

    Raises:
        ModelError: The model lacks a tensor of the run, has it in another shape, ties two of them, or trains a
            parameter that the run does not share and has named no local ones.
    """
    slots = match_slots(model, [*layout.shared, *layout.constants])

    def is_local(name: str) -> bool:
        # The model may have a local tensor of the founder's file in another shape, or not at all.
        slot = slots.get(name)
        return local.matches(name) if slot is None else slot.tensor in local

    shared: dict[str, Slot] = {}
    stand_ins: dict[str, Tensor] = {}
    for name, entry in layout.shared.items():
        if is_local(name):
            stand_ins[schema_key(name)] = local.stand_in(name, entry.shape)
        else:
            shared[name] = _match_slot(slots, name, entry.shape)
    _check_shared_tensors(model, shared, local)

    for name, values in layout.constants.items():
        if name in slots and not is_local(name):  # a state_dict may also have a module's extra state
            _match_slot(slots, name, tuple(values.shape)).tensor.detach().copy_(values)

    # Ordinary parameters are in the vector directly. Everything else goes through a copy.
    parameters = {
        name: slot.tensor
        for name, slot in shared.items()
        if isinstance(slot.tensor, nn.Parameter) and not is_statistic(name)
    }
    buffers = Buffers(model, {name: slot for name, slot in shared.items() if name not in parameters}, local)
    return parameters | buffers.copies | stand_ins, buffers


def _match_slot(slots: Mapping[str, Slot], name: str, shape: tuple[int, ...]) -> Slot:
    """Return the model's slot for a tensor of the founder's file, or raise ModelError if it has no matching one."""
    slot = slots.get(name)
    if slot is None:
        raise ModelError(f"the run has the tensor {printable(name)}, and this model does not: {_REMEDY}")

    own_shape = tuple(slot.tensor.shape)
    if own_shape != shape:
        raise ModelError(
            f"{name} has the shape {own_shape} in this model, and {shape} in the run: {_REMEDY}, or {LOCAL_REMEDY}"
        )
    return slot


def _check_shared_tensors(model: nn.Module, shared: Mapping[str, Slot], local: LocalParameters) -> None:
    """Check that the shared tensors are all distinct, and that every trainable parameter is either shared or local."""
    names_by_id: dict[int, str] = {}
    for name, slot in shared.items():
        first_name = names_by_id.setdefault(id(slot.tensor), name)
        if first_name != name:
            raise ModelError(
                f"this model ties {name} to {first_name}, and the run has both: untie them, or found the run with a "
                "file from safetensors.torch.save_model, which writes a tied tensor once"
            )

    unshared = {
        name: parameter
        for name, parameter in unwrap_model(model).named_parameters()
        if parameter.requires_grad and id(parameter) not in names_by_id and parameter not in local
    }
    if unshared and not local.patterns:
        raise ModelError(
            f"this model trains {next(iter(unshared))}, which the run does not share: freeze such parameters, "
            f"{LOCAL_REMEDY}, or {_REMEDY}"
        )
    local.include_unshared(unshared)
