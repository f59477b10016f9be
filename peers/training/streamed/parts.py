"""Divides a causal LM of `transformers` into parts that visit the device one after the other.

A part's parameters stay in host memory. While it computes, its modules hold copies on the device in their place.
"""

from collections.abc import Generator, Iterable, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn

from swarm.errors import ModelError


class NotStreamableError(ModelError):
    """The layers of a model cannot run one after the other."""

    def __init__(self, model: Any, why: str) -> None:
        self.why = f"{type(model).__name__} cannot be streamed, since {why}"
        super().__init__(f"{self.why}: only a device that holds it on the lean rung can train it")


class Part:
    """The parameters of some modules."""

    def __init__(self, modules: Iterable[Any]) -> None:
        self._places = [
            (module._parameters, name, parameter)
            for module in modules
            for name, parameter in module._parameters.items()
            if parameter is not None
        ]
        self.parameters: list[Tensor] = list({id(each): each for _, _, each in self._places}.values())
        self.size_bytes = sum(each.nbytes for each in self.parameters)

    @contextmanager
    def using(self, copies: Sequence[Tensor]) -> Generator[None]:
        """Lets the modules compute with copies of `parameters`, which collect the gradients."""
        pairs = zip(self.parameters, copies, strict=True)
        copy_of = {id(parameter): copy.requires_grad_(parameter.requires_grad) for parameter, copy in pairs}
        try:
            for held, name, parameter in self._places:
                held[name] = copy_of[id(parameter)]
            yield
        finally:
            for held, name, parameter in self._places:
                held[name] = parameter


@dataclass(frozen=True, kw_only=True)
class Parts:
    """A whole model. A tied parameter belongs to both embedding and head."""

    model: Any
    layer_modules: list[nn.Module]
    embedding: Part
    layers: list[Part]
    head: Part
    rest: Part
    """Norms and the like, which stay on the device for a whole passage."""

    @property
    def layer_bytes(self) -> int:
        """The weights of the largest layer."""
        return max(each.size_bytes for each in self.layers)


def parts_of(model: Any) -> Parts:
    """Takes the decoder's largest list of modules for its layers. Raises NotStreamableError if it has none."""
    lists = [each for each in model.get_decoder().modules() if isinstance(each, nn.ModuleList) and len(each)]
    if not lists:
        raise NotStreamableError(model, "it has no list of layers")
    layers = list(max(lists, key=lambda each: sum(parameter.numel() for parameter in each.parameters())))
    embedding, head = model.get_input_embeddings(), model.get_output_embeddings()
    if head is None:
        raise NotStreamableError(model, "it names no head")
    apart = {module for each in (embedding, *layers, head) for module in each.modules()}
    return Parts(
        model=model,
        layer_modules=layers,
        embedding=Part(embedding.modules()),
        layers=[Part(each.modules()) for each in layers],
        head=Part(head.modules()),
        rest=Part(each for each in model.modules() if each not in apart),
    )
