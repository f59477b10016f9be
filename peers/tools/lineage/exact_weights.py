"""Compares a model folder with the state digest that a quorum has signed, without any copy of the Shared Base.

The digest is the Merkle root over the chunks of the base and of the outer optimizer's vectors (`swarm.vector.digest`).
A folder in float32 gives the leaves of the base, so the optimizer's leaves are all that a verifier needs besides.
Rounding to 16 bits or merging an adapter loses bits, and such a folder cannot be compared in this way.

N is the number of elements in the base.
"""

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from peers.tools.lineage.weights import NAMED_NAME, frozen_relation, map_tensors
from swarm.chain.run import Run
from swarm.errors import LineageError, ModelError
from swarm.vector.digest import merkle_root, state_leaves
from swarm.vector.grid import Readable, Vector

if TYPE_CHECKING:
    import torch


class _Concatenated:
    """Tensors that are read as one flat vector, in the order of their names, without being copied."""

    def __init__(self, tensors: "Mapping[str, torch.Tensor]") -> None:
        from swarm.vector.flatten import tensor_spans

        self._spans = tensor_spans(tensors)
        self.size = sum(span.stop - span.start for span in self._spans)

    def __getitem__(self, part: slice, /) -> Vector:
        start, stop, _ = part.indices(self.size)
        values = np.empty(stop - start, np.float32)
        first = bisect_right(self._spans, start, key=lambda span: span.stop)
        for span in self._spans[first:]:
            if span.start >= stop:
                break
            begin = max(start, span.start)
            end = min(stop, span.stop)
            piece = span.tensor.reshape(-1)[begin - span.start : end - span.start]
            values[begin - start : end - start] = piece.numpy()
        return values


def compare_with_digest(folder: Path, run: Run, state_digest: bytes, optimizer_leaves: Sequence[bytes]) -> bool:
    """Check that a folder's weights are the base in the state with this digest. Return whether they could be compared.

    Raises:
        LineageError: the weights are others, or cannot be read.
    """
    if len(optimizer_leaves) != run.outer_optimizer.vectors * run.grid.chunks:
        return False
    try:
        base_N = _read_exact_base(folder, run)
    except ModelError as error:
        raise LineageError(str(error)) from None
    if base_N is None:
        return False

    has_right_size = base_N.size == run.grid.elements
    if not has_right_size or merkle_root((*state_leaves(run.grid, base_N, ()), *optimizer_leaves)) != state_digest:
        raise LineageError(f"the weights in {folder} are not the Shared Base that the run's records name")
    return True


def _read_exact_base(folder: Path, run: Run) -> Readable | None:
    """Return the base that a folder holds, or None if its files do not have every bit of one."""
    import torch

    from swarm.vector.flatten import named_parameters

    model = run.charter.model
    # Running statistics are stored in another form than the base has them in, and converting them back is not exact.
    if frozen_relation(folder, run) == "merge" or model.statistics:
        return None
    stored = {name: tensor for name, tensor in map_tensors(folder).items() if tensor.is_floating_point()}
    if not stored or any(tensor.dtype != torch.float32 for tensor in stored.values()):
        return None

    if model.is_adapter:
        from peers.models.lora.adapter_folder import read_adapter

        base_N = read_adapter(folder, model)
        if base_N is None:
            raise ModelError(f"{folder} does not hold an adapter of the run's rank, scale and layers")
        return base_N
    if model.named_tensors:
        from peers.models.state_dict import read_state_dict

        return _Concatenated(read_state_dict(folder / NAMED_NAME).vector)
    if model.config_json:
        from peers.models.model import with_shared_bias
        from peers.models.weights import load_mapped

        return _Concatenated(named_parameters(with_shared_bias(load_mapped(folder))))
    return _Concatenated(stored)
