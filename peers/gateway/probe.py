"""Checks that a job computes the run's model, by comparing its loss on each token of a fixed sequence with our own.

The *job* is a cluster's training job, which has its own implementation of the model. Equal names and shapes do not rule
out another order of rows, activation or RoPE, and the mean loss of an untrained model hardly shows such a difference.

An untrained model also attends to all tokens almost evenly, so that in bfloat16 even single tokens' losses hide a wrong
order of rows. The job therefore also scores a `SharpenedBase`, whose weights make the attention selective.
"""

import math
import re
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map_only

from peers.gateway.contract import RefusedError
from peers.gateway.tensors import TensorRows
from peers.models.weights import without_memory
from swarm.vector.flatten import named_parameters, tensor_spans
from swarm.vector.grid import Readable, Vector

TOLERANCES = {"float32": 1e-3, "bfloat16": 0.15}
"""The allowed median difference, in standard deviations of the losses.

The median is used because rounding may send single tokens to other experts.
"""
_MIN_TOLERANCE_NATS = 1e-5
_MAX_TOKENS = 128
_TOKEN_STRIDE = 7919
"""A prime, whose multiples spread the sequence's tokens over the whole vocabulary."""
_ATTENTION = re.compile(r"(.*?\.(\d+)\.).*(attn|attention)")
"""Matches the name of an attention's tensor. Its first groups are the layer's prefix and the layer's number."""
_GAIN = 3.0
"""The gain of the random matrices. Attention scores then have a standard deviation of its square."""


class Probe:
    """Computes the run's model on a fixed sequence, reading the weights from a base as they are needed."""

    def __init__(self, model: Any, sequence_length: int) -> None:
        """Take over a weightless `transformers` model, which must not be used elsewhere afterwards."""
        self._model = model.eval()
        self._slices: dict[int, slice] = {}
        """Each parameter's part of the vector, by the parameter's id."""
        for span in tensor_spans(named_parameters(model)):
            torch.utils.swap_tensors(span.whole, nn.Parameter(without_memory(span.whole), requires_grad=False))
            self._slices[id(span.whole)] = slice(span.start, span.stop)

        # The sequence repeats itself. A trained model predicts the repetitions, but only if its attention works.
        length = min(sequence_length, _MAX_TOKENS)
        period = max(2, length // 4)
        vocabulary = model.get_input_embeddings().weight.shape[0]
        self.tokens = [(1 + position % period) * _TOKEN_STRIDE % vocabulary for position in range(length + 1)]

    def losses(self, base_N: Readable) -> list[float]:
        """Return a base's loss, in nats, on each token after the first."""
        tokens_L = torch.tensor(self.tokens)
        with torch.no_grad(), _WeightsFromBase(self._slices, base_N):
            logits_LV = self._model(tokens_L[None, :-1], use_cache=False).logits[0]
        return nn.functional.cross_entropy(logits_LV, tokens_L[1:], reduction="none").tolist()

    def check(self, base_N: Readable, losses: Sequence[float], precision: str) -> None:
        """Check that a job's losses are those of a base, up to its precision. Raises RefusedError."""
        if len(losses) != len(self.tokens) - 1:
            raise RefusedError(f"it has scored {len(losses)} tokens of {len(self.tokens) - 1}")

        expected_L = np.array(self.losses(base_N))
        difference = np.median(np.abs(expected_L - losses))
        tolerance = max(_MIN_TOLERANCE_NATS, TOLERANCES[precision] * expected_L.std())
        if not difference <= tolerance:  # also refuses a NaN
            raise RefusedError(
                f"it computes another model: with the same weights its losses differ by {difference:.2g} nats, and "
                f"{precision} explains {tolerance:.2g}. Compare its config with model/config.json in the folder, and "
                "check the row order of its queries and keys"
            )


class SharpenedBase:
    """A view of a base whose last attention has large random weights, so that it attends to few tokens.

    Only the last layer is changed, so that no later one amplifies rounding.
    """

    def __init__(self, base_N: Readable, tensors: Sequence[TensorRows]) -> None:
        """Wrap a base. `tensors` has each tensor's name, shape and offset in the vector."""
        self._base_N = base_N
        self.size = base_N.size

        # Find the last layer that has an attention, as a pair of its number and its prefix.
        matches = [_ATTENTION.match(rows.name) for rows in tensors]
        layers = [(int(match[2]), match[1]) for match in matches if match]
        self.changed: list[TensorRows] = []
        """The tensors that differ from the base."""
        if not layers:
            return

        _, last_prefix = max(layers)
        for rows, match in zip(tensors, matches, strict=True):
            is_weight_of_last_layer = rows.name.startswith(last_prefix) and rows.name.endswith("weight")
            # The layer's norms are changed too. With the large gains that training can give them, the attention would
            # become so sharp that rounding decides it.
            is_norm = len(rows.shape) == 1
            if is_weight_of_last_layer and (match or is_norm):
                self.changed.append(rows)

    def __getitem__(self, part: slice, /) -> Vector:
        """Return a slice of the vector, which must consist of whole tensors."""
        values_n = np.array(self._base_N[part])
        for rows in self.changed:
            if not part.start <= rows.offset < part.stop:
                continue
            tensor_n = values_n[rows.offset - part.start : rows.in_vector.stop - part.start]
            if len(rows.shape) == 1:
                np.clip(tensor_n, -1, 1, out=tensor_n)  # a norm must not add to `_GAIN`
            else:
                np.random.default_rng(rows.offset).standard_normal(dtype=np.float32, out=tensor_n)
                tensor_n *= _GAIN / math.sqrt(rows.width)
        return values_n


class _WeightsFromBase(TorchDispatchMode):
    """Reads a parameter from a base only when an operation uses it, so that the model is never in memory."""

    def __init__(self, slices: dict[int, slice], base_N: Readable) -> None:
        super().__init__()
        self._slices = slices
        self._base_N = base_N
        # Two are cached, because a loop over experts takes turns between their matrices.
        self._read_cached = lru_cache(2)(self._read)

    def _read(self, parameter_id: int) -> Vector:
        return np.require(self._base_N[self._slices[parameter_id]], requirements="W")

    def __torch_dispatch__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        args, kwargs = tree_map_only(Tensor, self._with_values, (args, kwargs or {}))
        return func(*args, **kwargs)

    def _with_values(self, tensor: Tensor) -> Tensor:
        if id(tensor) not in self._slices:
            return tensor
        return torch.from_numpy(self._read_cached(id(tensor))).view(tensor.shape)
