"""Validates what a charter pins about its plug-ins, which needs none of them to be installed."""

import re

from swarm.charter.checks import check_digest, check_number, check_positive
from swarm.charter.manifest import Charter, PinnedCodec, PinnedOuter, SecureSum
from swarm.errors import CharterError

MAX_OUTER_VECTORS = 2
"""The limit on the number of chunks lets the Merkle leaves of a base and this many vectors fit in one frame."""
MAX_NORM_GROWTH = 2.0
"""The limits on the length of a mean allow for this much (`swarm.reduce.mean_limiting`)."""
MAX_GUARDED_ERROR_SHARE = 0.7
"""With a larger error, the guards miss most negated updates (docs/guides/plugins.md)."""
_MAX_BYTES_PER_ELEMENT = 4
"""The buffers for chunks are no larger than float32 needs."""
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.+-]{0,63}")


def check_pinned_outer(outer: PinnedOuter) -> None:
    """Raise `CharterError` if the table of an outer optimizer's plug-in is malformed."""
    _check_identity("outer", outer)
    check_number("outer.vectors", outer.vectors, 0, MAX_OUTER_VECTORS)


def check_pinned_codec(charter: Charter) -> None:
    """Raise `CharterError` if the table of a codec's plug-in is malformed, or does not fit the sums or the guards."""
    reduce = charter.reduce
    codec = reduce.plugin
    if reduce.codec != "plugin":
        if codec != PinnedCodec():
            raise CharterError('reduce.plugin needs reduce.codec = "plugin": set both, or neither')
        return

    _check_identity("reduce.plugin", codec)
    if codec.block_elements != reduce.block_elements:
        raise CharterError("reduce.block_elements must equal reduce.plugin.block_elements")
    check_number("reduce.plugin.block_bytes", codec.block_bytes, 1, _MAX_BYTES_PER_ELEMENT * codec.block_elements)
    check_number("reduce.plugin.max_norm_growth", codec.max_norm_growth, 1.0, MAX_NORM_GROWTH)
    check_positive("reduce.plugin.max_error_share", codec.max_error_share, 1.0)

    aggregation = charter.aggregation
    if isinstance(aggregation, SecureSum):
        raise CharterError(
            f"the codec {codec.name} does not fit secure sums, whose masked updates have their own format: "
            "leave one of them out"
        )
    if aggregation.checked:
        raise CharterError(f"the codec {codec.name} does not fit aggregation.checked: set reduce.verified instead")
    if aggregation.guarded and codec.max_error_share > MAX_GUARDED_ERROR_SHARE:
        raise CharterError(
            f"the codec {codec.name} may lose {codec.max_error_share:g} of an update, and guards allow "
            f"{MAX_GUARDED_ERROR_SHARE:g}: choose a finer codec, or use `tapestry charter new --no-guards`"
        )


def _check_identity(table: str, pinned: PinnedCodec | PinnedOuter) -> None:
    for key, text in (("name", pinned.name), ("version", pinned.version)):
        if _NAME.fullmatch(text) is None:
            raise CharterError(f"{table}.{key} must be 1 to 64 letters, digits, dots, hyphens or underscores")
    check_digest(f"{table}.digest", pinned.digest)
