"""Turns the names of plug-ins that a founder has typed into a charter's tables.

The functions import their modules themselves, because those need numpy, which `tapestry --help` must not load.
"""

from msgspec.structs import replace

from swarm.charter.manifest import PinnedOuter, Reduce


def with_codec_plugin(reduce: Reduce, name: str) -> Reduce:
    """Return the table with an installed codec for updates, and the codec for results that it asks for."""
    from swarm.charter.plugins import find_codec, pin_codec

    codec = find_codec(name)
    pinned = pin_codec(codec)
    return replace(
        reduce, codec="plugin", plugin=pinned, block_elements=pinned.block_elements, result_codec=codec.result_codec
    )


def outer_plugin(name: str, lr: float | None) -> PinnedOuter:
    """Return the table of an installed outer optimizer. Without `lr`, it gets its own default rate."""
    from swarm.charter.plugins import find_outer, pin_outer

    return pin_outer(find_outer(name), lr)
