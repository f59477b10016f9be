"""Tapestry: many parties train one shared model and keep their data at home. This file exports the public names."""

from importlib import import_module
from typing import TYPE_CHECKING

from swarm.diloco.handle import Swarm
from swarm.diloco.library import join
from swarm.errors import (
    CharterError,
    DataError,
    IdentityError,
    ModelError,
    NetworkError,
    PassportError,
    PluginError,
    PolicyError,
    ProtocolError,
    StateError,
    TapestryError,
    UnlabelledDataError,
    UsageError,
)
from swarm.moved import MOVED as _MOVED
from swarm.moved import install_aliases as _install_aliases
from swarm.runtime.broken_packages import hide_broken_packages as _hide_broken_packages

if TYPE_CHECKING:
    from peers.hosting.script import start
    from peers.hugging_face import TapestryCallback, frozen_folder, lora_config
    from peers.training.inner_optimizer import inner_optimizer
    from peers.training.learning_rate import set_rate
    from swarm.diloco.algorithm import DiLoCo
    from swarm.diloco.optimizer import SwarmOptimizer
    from swarm.vector.plugins import CodecPlugin, OuterPlugin

_install_aliases(_MOVED)
_hide_broken_packages()

_LAZY_MODULES = {
    "start": "peers.hosting.script",
    "SwarmOptimizer": "swarm.diloco.optimizer",
    "set_rate": "peers.training.learning_rate",
    "inner_optimizer": "peers.training.inner_optimizer",
    "TapestryCallback": "peers.hugging_face",
    "lora_config": "peers.hugging_face",
    "frozen_folder": "peers.hugging_face",
    "DiLoCo": "swarm.diloco.algorithm",
    "CodecPlugin": "swarm.vector.plugins",
    "OuterPlugin": "swarm.vector.plugins",
}
"""The modules of the public names that need slow imports. Each is imported when its name is first used."""

__all__ = [
    "join",
    "start",
    "Swarm",
    "SwarmOptimizer",
    "set_rate",
    "inner_optimizer",
    "TapestryCallback",
    "lora_config",
    "frozen_folder",
    "DiLoCo",
    "CodecPlugin",
    "OuterPlugin",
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
    "PluginError",
    "NetworkError",
    "ProtocolError",
]

if not TYPE_CHECKING:  # a type checker would accept any misspelt name

    def __getattr__(name: str) -> object:
        if name not in _LAZY_MODULES:
            raise AttributeError(f"module 'swarm' has no attribute {name!r}")
        return getattr(import_module(_LAZY_MODULES[name]), name)
