"""The device on which a model takes its tokens. For a streamed model it is not the one that holds the parameters."""

from typing import Any

_ATTRIBUTE = "compute_device"


def set_compute_device(model: Any, kind: str) -> None:
    setattr(model, _ATTRIBUTE, kind)


def compute_device(model: Any) -> Any:
    """A torch device, or its kind."""
    parameter = next(model.parameters(), None)
    return getattr(model, _ATTRIBUTE, "cpu" if parameter is None else parameter.device)
