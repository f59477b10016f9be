"""Lets `transformers` make or load a model that is larger than the memory, one parameter at a time.

    outline = Outline(make_without_weights)     # names and shapes
    model = outline.fill(make, take)            # `take` gets each parameter at once, and says where it lies from now on

The library still draws every random number and converts every tensor by itself. So the bits are those of its own model.
"""

from collections import Counter
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any

from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from swarm.node.lifecycle.heap import return_freed
from swarm.vector.flatten import named_parameters, schema

Take = Callable[[str, Tensor], Tensor]
"""Gets a parameter's name and data, and returns its new data. It may get a name again."""


@contextmanager
def weightless() -> Generator[None]:
    """Modules made in this context have floating-point parameters without memory. Buffers are made as usual."""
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


class Outline:
    """A model without weights. A module has no name while it is made, so modules are known by their order."""

    def __init__(self, make: Callable[[], Any]) -> None:
        order: dict[nn.Module, int] = {}

        def note(module: nn.Module, *_: object) -> None:
            order.setdefault(module, len(order))

        with register_module_parameter_registration_hook(note):
            self.model = make()
        self.parameters = named_parameters(self.model)
        uses = Counter(id(each) for _, each in self.model.named_parameters(remove_duplicate=False))
        self.tied = {name for name, each in self.parameters.items() if uses[id(each)] > 1}
        self._names: dict[tuple[int, str], str] = {}
        for name in self.parameters:
            path, _, attribute = name.rpartition(".")
            self._names[order.get(self.model.get_submodule(path), -1), attribute] = name

    def fill(self, make: Callable[[], Any], take: Take) -> Any:
        """The model that `make` gives, after `take` has had each of its parameters.

        Raises:
            ValueError: that model has other parameters than the outline.
        """
        order: dict[nn.Module, int] = {}
        taken: dict[str, int] = {}
        """For each name, the address of its data."""

        def give(name: str, parameter: Tensor) -> None:
            if taken.get(name) != parameter.data_ptr():
                parameter.data = take(name, parameter.data)
                taken[name] = parameter.data_ptr()
                return_freed(parameter.nbytes)

        def at_once(module: nn.Module, attribute: str, parameter: Tensor) -> None:
            name = self._names.get((order.setdefault(module, len(order)), attribute))
            if name is not None and not parameter.is_meta and parameter.shape == self.parameters[name].shape:
                give(name, parameter)

        with register_module_parameter_registration_hook(at_once):
            model = make()
        named = named_parameters(model)
        if odd := set(schema(named.items())) ^ set(schema(self.parameters.items())):
            raise ValueError(f"they differ in {min(odd)[0]}")
        # Some models copy their modules, or replace a parameter's data. Such data may still lie in another's place.
        late = {name: each for name, each in named.items() if taken.get(name) != each.data_ptr()}
        for each in late.values():
            if each.data_ptr() in taken.values():
                each.data = each.data.clone()
        for name, each in late.items():
            give(name, each)
        return model
