"""Variants with broken peers, missing peers or fewer bits, compared at equal inner steps and with equal seeds."""

from collections.abc import Mapping, Sequence
from statistics import mean

import msgspec

from benchmarks.curves.pacing import Paced
from benchmarks.curves.setup import Variant
from peers.machine.needs import part_bytes, result_bytes

_PEERS = 8
_WITH = Variant(name="8 peers", codec="int8", block_elements=128, peers=_PEERS, is_guarded=True)
FAULTS = (
    msgspec.structs.replace(_WITH, name="8 peers without the last", fault="absent"),
    _WITH,
    msgspec.structs.replace(_WITH, name="8, one a hundred times too loud", fault="loud"),
    msgspec.structs.replace(_WITH, name="8, one negated", fault="negated"),
    msgspec.structs.replace(_WITH, name="8, one noise", fault="noise"),
    msgspec.structs.replace(_WITH, name="8, a third missing", missing_share=1 / 3),
)
"""The others are compared with the first one."""
PLAIN = Variant(name="1 M parameters, int8", codec="int8", block_elements=128)
LIGHT = Variant(name="1 M parameters, int2 with guards", codec="int2", block_elements=128, is_guarded=True)


def compared(variants: Sequence[Variant], losses: Mapping[str, Sequence[float]], languages: int) -> list[Paced]:
    """Rows of the document, each compared with the first; losses are held-out bits per byte, by variant and seed."""
    first = losses[variants[0].name]
    rows: list[Paced] = []
    for variant in variants:
        bits = losses[variant.name]
        changes = [100 * (mine / theirs - 1) for mine, theirs in zip(bits, first, strict=True)]
        reduce = variant.reduce()
        peers = variant.peers or languages
        rows.append(
            Paced(
                name=variant.name,
                peers=peers,
                bytes_per_parameter=(part_bytes(reduce) + result_bytes(reduce)) * (1 - 1 / peers),
                bits_per_byte=mean(bits),
                change_percent=mean(changes),
                spread_percent=max(changes) - min(changes),
            )
        )
    return rows
