"""Checks that a job computes the run's model, by its loss on each token of a fixed sequence.

Names and shapes do not show another row order, activation or RoPE. The mean loss of an untrained model hardly does.
Its attention is so even that bfloat16 hides a wrong row order in every token, so `SharpenedBase` weights are scored too.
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
from peers.gateway.tensors import Rows
from peers.models.weights import without_memory
from swarm.vector.flatten import named_parameters, tensor_spans
from swarm.vector.grid import Readable, Vector

TOLERANCES = {"float32": 1e-3, "bfloat16": 0.15}
"""Of the median difference, in standard deviations of the losses. Rounding may send single tokens to other experts."""
_MIN_NATS = 1e-5
_MAX_TOKENS = 128
_STRIDE = 7919
_ATTENTION = re.compile(r"(.*?\.(\d+)\.).*(attn|attention)")
_GAIN = 3.0
"""Of the random matrices. Attention scores then have a standard deviation of its square."""


class Probe:
    """Takes over a weightless model of `transformers`."""

    def __init__(self, model: Any, sequence_length: int) -> None:
        self._model = model.eval()
        self._places: dict[int, slice] = {}
        for place in tensor_spans(named_parameters(model)):
            torch.utils.swap_tensors(place.whole, nn.Parameter(without_memory(place.whole), requires_grad=False))
            self._places[id(place.whole)] = slice(place.start, place.stop)
        length, vocabulary = min(sequence_length, _MAX_TOKENS), model.get_input_embeddings().weight.shape[0]
        # A trained model predicts the repetitions, but only if its attention works.
        self.tokens = [(1 + position % max(2, length // 4)) * _STRIDE % vocabulary for position in range(length + 1)]

    def losses(self, base_N: Readable) -> list[float]:
        """In nats, of each token after the first."""
        tokens_L = torch.tensor(self.tokens)
        with torch.no_grad(), _FromBase(self._places, base_N):
            logits_LV = self._model(tokens_L[None, :-1], use_cache=False).logits[0]
        return nn.functional.cross_entropy(logits_LV, tokens_L[1:], reduction="none").tolist()

    def check(self, base_N: Readable, losses: Sequence[float], precision: str) -> None:
        """Raises RefusedError unless these are the losses of a base."""
        if len(losses) != len(self.tokens) - 1:
            raise RefusedError(f"it has scored {len(losses)} tokens of {len(self.tokens) - 1}")
        own_L = np.array(self.losses(base_N))
        apart, most = np.median(np.abs(own_L - losses)), max(_MIN_NATS, TOLERANCES[precision] * own_L.std())
        if not apart <= most:
            raise RefusedError(
                f"it computes another model: with the same weights its losses differ by {apart:.2g} nats, and "
                f"{precision} explains {most:.2g}. Compare its config with model/config.json in the folder, and check "
                "the row order of its queries and keys"
            )


class SharpenedBase:
    """A base whose last attention has random weights that choose few tokens. No later layer amplifies rounding."""

    def __init__(self, base_N: Readable, tensors: Sequence[Rows]) -> None:
        self._base_N, self.size = base_N, base_N.size
        found = {each: match for each in tensors if (match := _ATTENTION.match(each.name))}
        _, last = max(((int(match[2]), match[1]) for match in found.values()), default=(0, None))
        layer = [each for each in tensors if last and each.name.startswith(last) and each.name.endswith("weight")]
        # Trained norms may have gains that would make the choice a matter of rounding.
        self.changed = [each for each in layer if each in found or len(each.shape) == 1]

    def __getitem__(self, part: slice, /) -> Vector:
        """Of whole tensors."""
        values_n = np.array(self._base_N[part])
        for each in self.changed:
            if part.start <= each.offset < part.stop:
                own_n = values_n[each.offset - part.start : each.there.stop - part.start]
                if len(each.shape) == 1:
                    np.clip(own_n, -1, 1, out=own_n)
                else:
                    np.random.default_rng(each.offset).standard_normal(dtype=np.float32, out=own_n)
                    own_n *= _GAIN / math.sqrt(each.width)
        return values_n


class _FromBase(TorchDispatchMode):
    """Reads a parameter only when an operation uses it, so that the model is never in memory."""

    def __init__(self, where: dict[int, slice], base_N: Readable) -> None:
        super().__init__()
        self._where, self._base_N = where, base_N
        # Two, because a loop over experts takes turns between their matrices.
        self._read = lru_cache(2)(self._values)

    def _values(self, key: int) -> Vector:
        return np.require(self._base_N[self._where[key]], requirements="W")

    def __torch_dispatch__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        args, kwargs = tree_map_only(Tensor, self._filled, (args, kwargs or {}))
        return func(*args, **kwargs)

    def _filled(self, tensor: Tensor) -> Tensor:
        return torch.from_numpy(self._read(id(tensor))).view(tensor.shape) if id(tensor) in self._where else tensor
