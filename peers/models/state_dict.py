"""Reads the safetensors file of a founder's own model, and turns a base back into tensors of the same names.

This serves models that `transformers` does not know. A *base* is the run's flat vector, which holds the *shared*
tensors. Integers and masks are *constants*, which stay outside it (`swarm.diloco.layout`).
"""

import math
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import cast, get_args

import torch
from msgspec.structs import replace
from torch import Tensor

from peers.models.files import files_of
from peers.models.mapped import mapped_tensors
from swarm.charter.model import Dtype, Model
from swarm.corpora.model_files import MAX_BYTES, digest_over
from swarm.diloco.layout import Entry, Float, Layout, from_vector_form, schema_key, to_vector_form
from swarm.errors import ModelError, first_line
from swarm.text.escaping import printable
from swarm.vector.grid import Readable

_FLOATS: dict[torch.dtype, Float] = {getattr(torch, name): name for name in get_args(Float)}


@dataclass(frozen=True)
class StateDict:
    """A founder's own model, as the run sees it."""

    layout: Layout
    vector: dict[str, Tensor]
    """The shared tensors, under their keys and in their forms in the run's vector."""

    def named_in(self, model: Model) -> Model:
        """Return a charter's model, changed so that its training loops and exports follow this layout."""
        elements = Counter[Dtype]()
        for entry in self.layout.shared.values():
            dtype = "float32" if entry.dtype == "float64" else entry.dtype
            elements[dtype] += math.prod(entry.shape)
        majority_dtype, _ = elements.most_common(1)[0]
        return replace(
            model,
            named_tensors=True,
            statistics=self.layout.statistics,
            files_digest=digest_over(self.layout.files()),
            dtype=majority_dtype,
        )


def read_state_dict(path: Path) -> StateDict:
    """Map a file, and divide its tensors into shared ones and constants. Raises ModelError if no run can use it."""
    try:
        tensors = mapped_tensors(path)
    except ModelError as error:
        raise ModelError(
            f"{path} is not a safetensors file ({first_line(error.__context__ or error)}): write one with "
            "safetensors.torch.save_model(model, FILE)"
        ) from None
    return divide_tensors(tensors, str(path))


def divide_tensors(tensors: Mapping[str, Tensor], source: str) -> StateDict:
    """Divide a model's tensors into shared ones and constants. A ModelError names their `source`."""
    shared = {name: tensor for name, tensor in tensors.items() if tensor.is_floating_point() and not _is_mask(tensor)}
    if not any(tensor.numel() for tensor in shared.values()):
        raise ModelError(f"{source} holds no floating-point tensor")
    vector = {schema_key(name): to_vector_form(name, tensor) for name, tensor in shared.items()}
    for name in shared:
        key = schema_key(name)
        if key != name and not vector[key].isfinite().all():  # only running statistics have another key
            raise ModelError(f"{printable(name)} in {source} has a NaN, an infinity or a negative variance: reset it")

    entries = {
        name: Entry(_FLOATS.get(tensor.dtype, "float32"), tuple(tensor.shape)) for name, tensor in shared.items()
    }
    constants = {name: tensor for name, tensor in tensors.items() if name not in shared}
    layout = Layout(entries, constants)
    if sum(map(len, layout.files().values())) > MAX_BYTES:
        raise ModelError(f"the integers and masks in {source} take more than {MAX_BYTES / 1e6:.0f} MB: leave them out")
    return StateDict(layout, vector)


def _is_mask(tensor: Tensor) -> bool:
    """Return whether a tensor is an additive attention mask. An infinity in any other tensor is damage."""
    if not (tensor.dtype in _FLOATS and tensor.numel() and tensor.min() == -math.inf):
        return False
    return bool((tensor.isneginf() | (tensor == 0)).all())


def tensors_of(model: Model, base_N: Readable, state: Path, dtype: Dtype) -> Iterator[tuple[str, Tensor]]:
    """Yield a base as the tensors of the founder's file. Unless `dtype` is float32, each has its type in that file.

    Raises:
        ModelError: The state folder lacks the model's files.
    """
    layout = Layout.read(cast("Path", files_of(state, model)), model)
    yield from layout.constants.items()

    start = 0
    for name in sorted(layout.shared, key=schema_key):
        entry = layout.shared[name]
        stop = start + math.prod(entry.shape)
        values = from_vector_form(name, torch.tensor(base_N[start:stop]).view(entry.shape))
        if dtype != "float32":
            values = values.to(getattr(torch, entry.dtype))
        yield name, values
        start = stop
