"""Reads the safetensors file of a founder's own model, and makes the same tensors from a base."""

import math
from collections import Counter
from collections.abc import Iterator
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
    layout: Layout
    vector: dict[str, Tensor]
    """The shared tensors, by their keys and in their forms in the vector."""

    def named_in(self, model: Model) -> Model:
        """A charter's model whose loops and exports follow this layout."""
        elements = Counter[Dtype]()
        for entry in self.layout.shared.values():
            elements["float32" if entry.dtype == "float64" else entry.dtype] += math.prod(entry.shape)
        return replace(
            model,
            named_tensors=True,
            statistics=self.layout.statistics,
            files_digest=digest_over(self.layout.files()),
            dtype=elements.most_common(1)[0][0],
        )


def read_state_dict(path: Path) -> StateDict:
    """Maps a file. Raises ModelError if no run can begin from it."""
    try:
        tensors = mapped_tensors(path)
    except ModelError as error:
        raise ModelError(
            f"{path} is not a safetensors file ({first_line(error.__context__ or error)}): write one with "
            "safetensors.torch.save_model(model, FILE)"
        ) from None
    shared = {name: each for name, each in tensors.items() if each.is_floating_point() and not _is_mask(each)}
    if not any(each.numel() for each in shared.values()):
        raise ModelError(f"{path} holds no floating-point tensor")
    vector = {schema_key(name): to_vector_form(name, each) for name, each in shared.items()}
    for name in shared:
        if schema_key(name) != name and not vector[schema_key(name)].isfinite().all():
            raise ModelError(f"{printable(name)} in {path} has a NaN, an infinity or a negative variance: reset it")
    entries = {name: Entry(_FLOATS.get(each.dtype, "float32"), tuple(each.shape)) for name, each in shared.items()}
    layout = Layout(entries, {name: each for name, each in tensors.items() if name not in shared})
    if sum(map(len, layout.files().values())) > MAX_BYTES:
        raise ModelError(f"the integers and masks in {path} take more than {MAX_BYTES / 1e6:.0f} MB: leave them out")
    return StateDict(layout, vector)


def _is_mask(tensor: Tensor) -> bool:
    """Whether it is an additive attention mask. An infinity in any other tensor is damage."""
    if not (tensor.dtype in _FLOATS and tensor.numel() and tensor.min() == -math.inf):
        return False
    return bool((tensor.isneginf() | (tensor == 0)).all())


def tensors_of(model: Model, base_N: Readable, state: Path, dtype: Dtype) -> Iterator[tuple[str, Tensor]]:
    """A base under the names of the founder's file. Unless `dtype` is float32, each tensor has its dtype there.

    Raises:
        ModelError: the state folder lacks the model's files.
    """
    layout, start = Layout.read(cast("Path", files_of(state, model)), model), 0
    yield from layout.constants.items()
    for name in sorted(layout.shared, key=schema_key):
        entry = layout.shared[name]
        stop = start + math.prod(entry.shape)
        values = from_vector_form(name, torch.tensor(base_N[start:stop]).view(entry.shape))
        yield name, values if dtype == "float32" else values.to(getattr(torch, entry.dtype))
        start = stop
