"""Makes a new run's initial weights, and the digests by which its charter names them.

A *base* is the model's flat float32 vector. It holds the floating-point parameters in the order of their names
(`swarm.vector.flatten`). A large model never exists twice: each of its parameters moves into the base as soon as it is
made (`outline.py`), and the base itself may be a file.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial

import numpy as np
import torch

from peers.models.outline import Outline, Relocate, weightless
from peers.models.progress import Notify, progress_reporter, report_nothing
from swarm.charter.components import outer_rule
from swarm.charter.manifest import Outer, Reduce
from swarm.errors import ModelError
from swarm.vector.digest import state_digest
from swarm.vector.flatten import (
    elements,
    schema,
    schema_digest,
    tensor_spans,
)
from swarm.vector.grid import Grid, Readable, Vector
from swarm.vector.stored import StoredVector

AllocateBase = Callable[[int], Vector]
"""A function that returns the memory for a base of the given length, in a file or in the process."""
IN_MEMORY: AllocateBase = partial(np.empty, dtype=np.float32)


@dataclass(frozen=True)
class InitialState:
    """A run's initial weights, with the figures about them that its charter records."""

    base: np.ndarray
    """The weights, as float32 [N]."""
    parameters: int
    schema_digest: str
    state_digest: str


def initial_state(
    config_json: str,
    seed: int,
    outer: Outer,
    reduce: Reduce,
    allocate: AllocateBase = IN_MEMORY,
    notify: Notify = report_nothing,
) -> InitialState:
    """Return the initial state with the random weights of `build`. Raises ModelError, or what `allocate` raises."""
    from peers.models.model import build  # It imports transformers, which a founder's own model does not need.

    with weightless():
        outline = Outline(partial(build, config_json))
    base_N, relocate = allocate_base_for(outline.parameters, allocate, notify)
    outline.fill(partial(build, config_json, seed), relocate)
    return initial_state_of_base(base_N, outline.parameters, outer, reduce, notify)


def initial_state_of_tensors(
    named: Mapping[str, torch.Tensor],
    outer: Outer,
    reduce: Reduce,
    allocate: AllocateBase = IN_MEMORY,
    notify: Notify = report_nothing,
) -> InitialState:
    """Return the initial state with a copy of these tensors. Raises ModelError, or what `allocate` raises."""
    base_N, relocate = allocate_base_for(named, allocate, notify)
    for name, tensor in named.items():
        relocate(name, tensor.detach())
    return initial_state_of_base(base_N, named, outer, reduce, notify)


def allocate_base_for(
    named: Mapping[str, torch.Tensor], allocate: AllocateBase, notify: Notify
) -> tuple[Vector, Relocate]:
    """Allocate a base for tensors of these names and shapes.

    Returns:
        The base, and a function that copies a named tensor into it and returns the view of that copy.
    """
    base_N = allocate(elements(schema(named.items())))
    slices = {span.name: slice(span.start, span.stop) for span in tensor_spans(named)}
    count_done = progress_reporter(notify, "making the first weights", base_N.size)

    def relocate(name: str, tensor: torch.Tensor) -> torch.Tensor:
        count_done(tensor.numel())
        if name not in slices:
            return tensor
        return torch.from_numpy(base_N[slices[name]]).view(tensor.shape).copy_(tensor)

    return base_N, relocate


def initial_state_of_base(
    base_N: Vector, named: Mapping[str, torch.Tensor], outer: Outer, reduce: Reduce, notify: Notify
) -> InitialState:
    """Return the initial state for a base that already holds these tensors. Raises ModelError."""
    return InitialState(
        base=base_N,
        parameters=base_N.size,
        schema_digest=schema_digest(schema(named.items())),
        state_digest=initial_state_digest(base_N, outer, reduce, notify),
    )


def initial_state_digest(base_N: Readable, outer: Outer, reduce: Reduce, notify: Notify = report_nothing) -> str:
    """Return the digest, in hex, of a base together with an outer optimizer that has made no step.

    Raises:
        ModelError: The base holds a NaN or an infinity.
    """
    grid = Grid(base_N.size, reduce.chunk_elements)
    optimizer_state = [StoredVector.zeros(grid, dtype=dtype) for dtype in outer_rule(outer).dtypes[1:]]
    checked_N = _CheckedBase(base_N, progress_reporter(notify, "hashing the initial weights", base_N.size))
    return state_digest(grid, checked_N, optimizer_state).hex()


@dataclass(frozen=True)
class _CheckedBase:
    """A base whose slices are checked and counted on their way to the digest, so a large one is read only once."""

    base_N: Readable
    count_done: Callable[[int], None]

    @property
    def size(self) -> int:
        return self.base_N.size

    def __getitem__(self, part: slice, /) -> Vector:
        values_n = self.base_N[part]
        if not np.isfinite(values_n).all():
            raise ModelError("the initial weights hold a NaN or an infinity")
        self.count_done(values_n.size)
        return values_n
