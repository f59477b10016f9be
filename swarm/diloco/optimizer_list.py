"""Combines several optimizers of one loop into a single one, while each of them stays usable on its own.

`run.wrap` accepts a list, such as Muon for the matrices and AdamW for the rest, but `SwarmOptimizer` has only one inner
optimizer.
"""

from collections import ChainMap
from collections.abc import Callable, Sequence
from typing import Any

import torch

from swarm.errors import UsageError

_STATES_KEY = "optimizers"


class OptimizerList(torch.optim.Optimizer):
    """An optimizer that steps several others in order.

    Their groups and states are looked up on every access, because `load_state_dict` replaces them.
    """

    def __init__(self, parts: Sequence[torch.optim.Optimizer]) -> None:
        self.parts = tuple(parts)
        # A scheduler reads from the defaults which settings it may change, so they must exist in all parts.
        first_defaults = parts[0].defaults
        common = {key: value for key, value in first_defaults.items() if all(key in part.defaults for part in parts)}
        self.__setstate__({"defaults": common})  # torch's constructor would make groups and a state of its own

    def __reduce__(self) -> tuple[Any, ...]:
        return OptimizerList, (self.parts,)

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # pyright: ignore[reportIncompatibleVariableOverride]
        return [group for part in self.parts for group in part.param_groups]

    @property
    def state(self) -> Any:  # pyright: ignore[reportIncompatibleVariableOverride]
        return _States(*(part.state for part in self.parts))

    def step(self, closure: Callable[[], float] | None = None) -> Any:
        """Call the closure once, and then step each optimizer with the resulting gradients."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        for part in self.parts:
            part.step()
        return loss

    def zero_grad(self, set_to_none: bool = True) -> None:
        for part in self.parts:
            part.zero_grad(set_to_none)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        raise UsageError("run.wrap was given several optimizers: add the group to the one that should step it")

    def state_dict(self) -> dict[str, Any]:
        return {_STATES_KEY: [part.state_dict() for part in self.parts]}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        states = state_dict.get(_STATES_KEY, ())
        if len(states) != len(self.parts):
            raise UsageError(
                f"this state was not saved from a list of {len(self.parts)} optimizers: load it into the optimizer "
                "that it came from"
            )
        for part, state in zip(self.parts, states, strict=True):
            part.load_state_dict(state)


class _States(ChainMap[torch.Tensor, Any]):
    """A combined view of several optimizers' states. A plain `ChainMap` would write only to the first."""

    def __getitem__(self, parameter: torch.Tensor) -> Any:
        return self._owner(parameter)[parameter]

    def __setitem__(self, parameter: torch.Tensor, state: Any) -> None:
        self._owner(parameter)[parameter] = state

    def clear(self) -> None:
        for states in self.maps:
            states.clear()

    def _owner(self, parameter: torch.Tensor) -> Any:
        # Reading a state that lacks the parameter would add it, because torch keeps states in a `defaultdict`.
        for states in self.maps:
            if parameter in states:
                return states
        raise KeyError(parameter)


def combine_optimizers(optimizers: torch.optim.Optimizer | Sequence[torch.optim.Optimizer]) -> torch.optim.Optimizer:
    """Return a single optimizer for the one or several that `run.wrap` was given.

    Raises:
        UsageError: The list is empty, contains something other than an optimizer, or contains one twice.
    """
    parts: list[Any] = list(optimizers) if isinstance(optimizers, Sequence) else [optimizers]
    if not parts or not all(hasattr(part, "param_groups") for part in parts):
        raise UsageError("run.wrap takes the model, and an optimizer or a list of optimizers. Leave schedulers out")
    if len(set(map(id, parts))) < len(parts):
        raise UsageError("run.wrap was given the same optimizer twice, which would step it twice: list each one once")
    return parts[0] if len(parts) == 1 else OptimizerList(parts)


def hookable_parts(optimizer: Any) -> list[torch.optim.Optimizer]:
    """Return the optimizers that accept step hooks, looking inside lists and wrappers such as Accelerate's."""
    if isinstance(optimizer, OptimizerList):
        hookable: list[torch.optim.Optimizer] = []
        for part in optimizer.parts:
            hookable += hookable_parts(part)
        return hookable
    if hasattr(optimizer, "optimizer"):
        return hookable_parts(optimizer.optimizer)
    return [optimizer] if hasattr(optimizer, "_optimizer_step_pre_hooks") else []
