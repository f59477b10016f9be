"""Lets `transformers` build or load a model that is larger than the memory, one parameter at a time.

    outline = Outline(make_without_weights)     # learns names and shapes
    model = outline.fill(make, relocate)        # `relocate` gets each parameter as it appears, and moves it elsewhere

The library still draws every random number and converts every tensor itself, so the result matches its own bit for bit.
"""

from collections import Counter
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from swarm.node.lifecycle.heap import return_freed
from swarm.vector.flatten import named_parameters, schema

Relocate = Callable[[str, Tensor], Tensor]
"""A function that gets a parameter's name and data, and returns its new data. It may get the same name again."""


@contextmanager
def weightless() -> Generator[None]:
    """Give modules built in this context floating-point parameters on the meta device. Buffers are made as usual."""
    register = nn.Module.register_parameter

    def without_memory(self: nn.Module, name: str, param: nn.Parameter | None) -> None:
        if param is not None and not param.is_meta and param.is_floating_point():  # a tied one stays the same object
            param = nn.Parameter(param.to("meta"), param.requires_grad)
        register(self, name, param)

    nn.Module.register_parameter = without_memory
    try:
        yield
    finally:
        nn.Module.register_parameter = register


def fill_with_zeros(model: nn.Module) -> None:
    """Give a model that was built under `weightless` parameters of zeros, on the CPU. Tied ones stay tied."""
    zeros: dict[nn.Parameter, nn.Parameter] = {}
    for module in model.modules():
        for name, parameter in list(module.named_parameters(recurse=False, remove_duplicate=False)):
            if parameter.is_meta:
                if parameter not in zeros:
                    zeros[parameter] = nn.Parameter(torch.zeros_like(parameter, device="cpu"), parameter.requires_grad)
                setattr(module, name, zeros[parameter])


class Outline:
    """A model without weights, which can name the parameters of a second, real model while that is being built.

    A module has no name during its construction, so modules are identified by the order in which they register their
    first parameter.

    Attributes:
        model: The model without weights.
        parameters: Its parameters by name.
        tied: The names of those that several modules share.
    """

    def __init__(self, make: Callable[[], Any]) -> None:
        order: dict[nn.Module, int] = {}

        def note_module(module: nn.Module, *_: object) -> None:
            order.setdefault(module, len(order))

        with register_module_parameter_registration_hook(note_module):
            self.model = make()
        self.parameters = named_parameters(self.model)
        uses = Counter(id(parameter) for _, parameter in self.model.named_parameters(remove_duplicate=False))
        self.tied = {name for name, parameter in self.parameters.items() if uses[id(parameter)] > 1}

        self._names: dict[tuple[int, str], str] = {}
        """Each parameter's full name, by its module's number and its attribute."""
        for name in self.parameters:
            path, _, attribute = name.rpartition(".")
            module_number = order.get(self.model.get_submodule(path), -1)
            self._names[module_number, attribute] = name

    def fill(self, make: Callable[[], Any], relocate: Relocate) -> Any:
        """Build a model with `make`, pass each of its parameters through `relocate`, and return it.

        Raises:
            ValueError: That model has other parameters than the outline.
        """
        order: dict[nn.Module, int] = {}
        addresses: dict[str, int] = {}  # of the data that `relocate` has returned, by name

        def hand_over(name: str, parameter: Tensor) -> None:
            if addresses.get(name) != parameter.data_ptr():
                parameter.data = relocate(name, parameter.data)
                addresses[name] = parameter.data_ptr()
                return_freed(parameter.nbytes)

        def on_registration(module: nn.Module, attribute: str, parameter: Tensor) -> None:
            module_number = order.setdefault(module, len(order))
            name = self._names.get((module_number, attribute))
            if name is not None and not parameter.is_meta and parameter.shape == self.parameters[name].shape:
                hand_over(name, parameter)

        with register_module_parameter_registration_hook(on_registration):
            model = make()
        named = named_parameters(model)
        differences = set(schema(named.items())) ^ set(schema(self.parameters.items()))
        if differences:
            raise ValueError(f"they differ in {min(differences)[0]}")

        # Some models copy their modules, or replace a parameter's data, so those parameters are handed over now. Their
        # data may still be in another parameter's place, and is copied before anything overwrites it.
        late = {name: parameter for name, parameter in named.items() if addresses.get(name) != parameter.data_ptr()}
        for parameter in late.values():
            if parameter.data_ptr() in addresses.values():
                parameter.data = parameter.data.clone()
        for name, parameter in late.items():
            hand_over(name, parameter)
        return model
