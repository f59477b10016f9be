"""Parses `--sink`, which sends a peer's metrics to Weights & Biases or Trackio if the data policy allows that."""

import os
from collections.abc import Collection
from typing import Literal
from urllib.parse import urlsplit, urlunsplit

from swarm.errors import PolicyError, UsageError
from swarm.net.web import parse_address
from swarm.node.lifecycle.config import Service
from swarm.node.sinks.keys import TRACKIO_ADDRESS, WANDB_KEY, key_of
from swarm.sovereignty.reasons import Reason

_WANDB_ADDRESS = "WANDB_BASE_URL"
_WANDB_DEFAULT = "https://api.wandb.ai"
_SINK_KINDS: dict[str, Literal["wandb", "trackio"]] = {"wandb": "wandb", "trackio": "trackio"}
_MAX_PROJECT_CHARACTERS = 128


def parse_sink(text: str, allowed_origins: Collection[str]) -> Service:
    """Parse a *sink*, an outside service that receives a peer's metrics: `wandb:PROJECT` or `trackio:PROJECT`.

    The address and the key come from the same environment variables that the service's own library reads.

    Args:
        allowed_origins: The addresses to which the data policy lets metrics go, from its `figures_to`.

    Raises:
        UsageError: The text has another form, or the environment lacks an address or a key.
        PolicyError: The policy does not name the address.
    """
    prefix, _, project = text.partition(":")
    kind = _SINK_KINDS.get(prefix)
    if kind is None or not project.strip() or not project.isprintable():
        forms = " or ".join(f"{name}:PROJECT" for name in _SINK_KINDS)
        raise UsageError(f"--sink: {text!r} is not of the form {forms}")
    if len(project) > _MAX_PROJECT_CHARACTERS:
        raise UsageError(f"--sink: a project's name has at most {_MAX_PROJECT_CHARACTERS} characters")

    address = _sink_address(kind)
    origin = parse_address(address).origin
    if kind == "wandb" and not key_of(kind, os.environ):
        raise UsageError(f"--sink {text}: {WANDB_KEY} is not in the environment")
    if origin not in allowed_origins:
        raise PolicyError(
            f'no figures may go to {origin}: the policy does not say so; add figures_to = ["{origin}"] beside version',
            Reason.SERVICE_NOT_NAMED,
        )
    return Service(kind=kind, project=project, address=address)


def _sink_address(kind: str) -> str:
    """Return a service's address from the environment. That of Trackio loses its query and fragment."""
    if kind == "wandb":
        return os.environ.get(_WANDB_ADDRESS) or _WANDB_DEFAULT
    text = os.environ.get(TRACKIO_ADDRESS, "")
    if not text:
        raise UsageError(f"--sink trackio: {TRACKIO_ADDRESS} is not in the environment")
    parts = urlsplit(text)
    return urlunsplit((parts.scheme, parts.netloc, parts.path, "", ""))
