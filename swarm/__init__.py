"""Tapestry: many parties train one shared model and keep their data at home. This file exports the public names."""

from swarm import no_windows as _no_windows  # noqa: F401 # pyright: ignore[reportUnusedImport] - must come first
from swarm.diloco.handle import Swarm
from swarm.diloco.library import join
from swarm.errors import (
    CharterError,
    DataError,
    IdentityError,
    ModelError,
    NetworkError,
    PassportError,
    PolicyError,
    ProtocolError,
    StateError,
    TapestryError,
    UnlabelledDataError,
    UsageError,
)
from swarm.moved import MOVED as _MOVED
from swarm.moved import keep_working as _keep_working

_keep_working(_MOVED)

__all__ = [
    "join",
    "Swarm",
    "TapestryError",
    "UsageError",
    "IdentityError",
    "CharterError",
    "PassportError",
    "PolicyError",
    "UnlabelledDataError",
    "DataError",
    "StateError",
    "ModelError",
    "NetworkError",
    "ProtocolError",
]
