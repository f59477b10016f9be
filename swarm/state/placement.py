"""Says which of a node's large vectors lie in memory, and which in files. Pure, and without numpy."""

from typing import Literal

import msgspec

Medium = Literal["memory", "files"]


class Placement(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A peer's own choice; other peers never see it."""

    state: Medium = "memory"
    """The Shared Base and the outer optimiser's vectors, in float32."""
    residual: Medium = "memory"
    """In int8. An auxiliary peer's losses from quantising lie there too."""
    update: Medium = "memory"
    """The update of a round's fragment: float32 in memory, bfloat16 in a file."""


IN_MEMORY = Placement()
