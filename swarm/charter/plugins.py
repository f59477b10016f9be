"""Finds installed plug-ins, pins them for a new charter, and compares them with the pins of an existing one.

A charter never names code to import. It only selects among the entry points that this machine's operator has installed.
A pin also states the plug-in's sizes and limits, so only code that computes with a plug-in has to load it.
"""

from collections.abc import Callable
from functools import cache
from importlib.metadata import entry_points
from typing import get_args

import numpy as np
import numpy.typing as npt

from swarm.charter.manifest import Charter, Codec, PinnedCodec, PinnedOuter
from swarm.charter.plugin_sources import CODECS_GROUP, OUTER_GROUP, install_source_finder
from swarm.errors import PluginError, UsageError, first_line
from swarm.vector.grid import Vector
from swarm.vector.plugins import CodecPlugin, OuterPlugin, calling_plugin
from swarm.vector.self_test import codec_digest, outer_digest


def check_plugins(charter: Charter) -> None:
    """Raise `PluginError` unless this machine has every plug-in that the charter pins, and it gives the same bits."""
    if charter.reduce.codec == "plugin":
        _load_codec(charter.reduce.plugin)
    if isinstance(charter.outer, PinnedOuter):
        _load_outer(charter.outer)


def warn_of_other_bits(charter: Charter, warn: Callable[[str], None]) -> None:
    """Name the run's plug-ins, if it has any, because two computations that must agree have given different bits."""
    pins = [
        pinned for pinned in (charter.reduce.plugin, charter.outer) if isinstance(pinned, PinnedCodec | PinnedOuter)
    ]
    names = " or ".join(f"{pinned.name} {pinned.version}" for pinned in pins if pinned.name)
    if names:
        warn(
            f"the plug-in {names} may give other bits on different machines, for inputs that its self-test lacks. "
            "If this peer disagrees with all others, use another machine, and tell the plug-in's author"
        )


# --- founding ---------------------------------------------------------------------------------------------------------


def find_codec(name: str) -> CodecPlugin:
    """Return the installed codec that a founder has named, or raise `UsageError` with the choices."""
    _require_choice("--codec", name, CODECS_GROUP, get_args(Codec))
    return _create(CODECS_GROUP, name, CodecPlugin)


def find_outer(name: str) -> OuterPlugin:
    """Return the installed outer optimizer that a founder has named, or raise `UsageError` with the choices."""
    _require_choice("--outer", name, OUTER_GROUP, ("nesterov", "adamw"))
    return _create(OUTER_GROUP, name, OuterPlugin)


def _require_choice(option: str, name: str, group: str, built_in: tuple[str, ...]) -> None:
    installed = sorted(entry_points(group=group).names)
    if name not in installed:
        choices = ", ".join((*built_in, *installed))
        raise UsageError(f"{option} {name} is no installed plug-in: install its package, or choose one of {choices}")


def pin_codec(codec: CodecPlugin) -> PinnedCodec:
    """Test a codec, and return its table for a charter. Raises `PluginError` if it fails."""
    with calling_plugin(codec.name):
        return PinnedCodec(
            name=codec.name,
            version=str(codec.version),
            digest=_require_repeatable(codec.name, codec_digest(codec), codec_digest(codec)),
            block_elements=int(codec.block_elements),
            block_bytes=int(codec.block_bytes),
            max_norm_growth=float(codec.max_norm_growth),
            max_error_share=float(codec.max_error_share),
        )


def pin_outer(optimizer: OuterPlugin, lr: float | None = None) -> PinnedOuter:
    """Test an outer optimizer, and return its table for a charter. Raises `PluginError` if it fails."""
    with calling_plugin(optimizer.name):
        return PinnedOuter(
            name=optimizer.name,
            version=str(optimizer.version),
            digest=_require_repeatable(optimizer.name, outer_digest(optimizer), outer_digest(optimizer)),
            vectors=int(optimizer.vectors),
            lr=float(optimizer.default_lr) if lr is None else lr,
        )


def _require_repeatable(name: str, digest: str, second_digest: str) -> str:
    if digest != second_digest:
        raise PluginError(f"the plug-in {name} gives other bits at each call: remove its randomness or its state")
    return digest


# --- loading ----------------------------------------------------------------------------------------------------------


class LazyCodec(CodecPlugin):
    """A pinned codec. It takes its sizes and limits from the charter, and loads the plug-in when it first computes."""

    def __init__(self, pinned: PinnedCodec) -> None:
        self._pinned = pinned
        self.name = pinned.name
        self.version = pinned.version
        self.block_elements = pinned.block_elements
        self.block_bytes = pinned.block_bytes
        self.max_norm_growth = pinned.max_norm_growth
        self.max_error_share = pinned.max_error_share

    def encode_blocks(self, values_KB: npt.NDArray[np.float32]) -> npt.NDArray[np.uint8]:
        return _load_codec(self._pinned).encode_blocks(values_KB)

    def decode_blocks(self, data_KQ: npt.NDArray[np.uint8]) -> npt.NDArray[np.float32]:
        return _load_codec(self._pinned).decode_blocks(data_KQ)


class LazyOuter(OuterPlugin):
    """A pinned outer optimizer. It takes its sizes from the charter, and loads the plug-in for its first step."""

    def __init__(self, pinned: PinnedOuter) -> None:
        super().__init__(pinned.lr)
        self._pinned = pinned
        self.name = pinned.name
        self.version = pinned.version
        self.vectors = pinned.vectors

    def update(self, base_N: Vector, state_VN: tuple[Vector, ...], mean_N: Vector, step: int) -> None:
        _load_outer(self._pinned).update(base_N, state_VN, mean_N, step)


@cache
def _load_codec(pinned: PinnedCodec) -> CodecPlugin:
    codec = _create_pinned(CODECS_GROUP, pinned, CodecPlugin)
    _require_same(pinned, pin_codec(codec))
    return codec


@cache
def _load_outer(pinned: PinnedOuter) -> OuterPlugin:
    optimizer = _create_pinned(OUTER_GROUP, pinned, OuterPlugin)
    _require_same(pinned, pin_outer(optimizer, pinned.lr))  # The self-test uses the plug-in's default rate.
    with calling_plugin(pinned.name):
        return type(optimizer)(pinned.lr)


def _create_pinned[Plugin: (CodecPlugin, OuterPlugin)](
    group: str, pinned: PinnedCodec | PinnedOuter, base: type[Plugin]
) -> Plugin:
    """Return an instance of the installed plug-in that has the pinned name and version."""
    if pinned.name not in entry_points(group=group).names:
        raise PluginError(
            f"the run needs the plug-in {pinned.name} {pinned.version} ({group}), which is not installed: "
            "ask the run's founder for its package, and if you trust it, install it into Tapestry's environment"
        )
    plugin = _create(group, pinned.name, base)
    with calling_plugin(pinned.name):
        version = str(plugin.version)
    if version != pinned.version:
        raise PluginError(
            f"the run needs version {pinned.version} of the plug-in {pinned.name}, and this machine has {version}: "
            "install the run's version"
        )
    return plugin


def _create[Plugin: (CodecPlugin, OuterPlugin)](group: str, name: str, base: type[Plugin]) -> Plugin:
    """Import an installed plug-in, and return an instance with its default settings."""
    entry_point, *others = entry_points(group=group, name=name)
    if any(other.value != entry_point.value for other in others):
        raise PluginError(f"several installed packages provide the plug-in {name} ({group}): uninstall all but one")

    install_source_finder()
    with calling_plugin(name):
        try:
            plugin_class = entry_point.load()
        except (ImportError, PermissionError) as error:
            raise PluginError(
                f"the plug-in {name} cannot be imported ({first_line(error)}): install it and its dependencies into "
                "Tapestry's environment. If they are editable packages, install ordinary copies, because a peer's node "
                "may read only the plug-in's own Python files outside that environment"
            ) from error
        if not issubclass(plugin_class, base):
            raise TypeError(f"{entry_point.value} is no subclass of swarm.{base.__name__}")
        if plugin_class.name != name:
            raise ValueError(f"its class has the name {plugin_class.name}, which must be that of its entry point")
        return plugin_class()


def _require_same(pinned: PinnedCodec | PinnedOuter, installed: PinnedCodec | PinnedOuter) -> None:
    if installed == pinned:
        return
    difference = "gives other bits" if installed.digest != pinned.digest else "declares other sizes or limits"
    raise PluginError(
        f"the plug-in {pinned.name} {pinned.version} {difference} on this machine than the run's charter pins: "
        "install the same package as the founder, or use another machine"
    )
