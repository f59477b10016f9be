"""Sums up a ledger's messages by recipient and by kind.

A report has two kinds that a ledger does not. The filler of link tests is recorded as `control`, and is recognised by
its digest. Old `corpus` entries that could be either text or model files get a kind of their own.
"""

import math
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from functools import cache

from blake3 import blake3

from swarm.net import wire
from swarm.net.link_trial import LOADS_BYTES
from swarm.sovereignty.auditing.audit import Recognise
from swarm.sovereignty.entry import Entry
from swarm.sovereignty.permit import SHARDS_PERMIT, Kind

FILLER = "filler"
UNCLEAR = "corpus-or-model-files"


@dataclass
class Total:
    """The number, dates and bytes of some messages."""

    messages: int = 0
    first_s: float = math.inf
    last_s: float = -math.inf
    bytes_by_kind: Counter[str] = field(default_factory=Counter[str])

    def add(self, entry: Entry, kind: str) -> None:
        self.messages += 1
        self.first_s = min(self.first_s, entry.at)
        self.last_s = max(self.last_s, entry.at)
        self.bytes_by_kind[kind] += entry.bytes


class Traffic:
    """The totals of all messages that have been passed to `add`."""

    def __init__(self, recognise: Recognise | None = None) -> None:
        self._recognise = recognise
        self.by_recipient = defaultdict[str, Total](Total)
        self.by_kind = defaultdict[str, Total](Total)

    def add(self, entry: Entry) -> None:
        kind = self._kind_of(entry)
        self.by_recipient[entry.peer].add(entry, kind)
        self.by_kind[kind].add(entry, kind)

    def _kind_of(self, entry: Entry) -> str:
        if entry.kind is Kind.CONTROL and entry.bytes >= min(LOADS_BYTES) and entry.digest in _filler_digests():
            return FILLER
        if entry.kind is not Kind.CORPUS:
            return entry.kind.value

        recognised = None if self._recognise is None else self._recognise(entry)
        if recognised is not None:
            return recognised.value
        return Kind.CORPUS.value if entry.permit.endswith(SHARDS_PERMIT) else UNCLEAR


@cache
def _filler_digests() -> frozenset[str]:
    """Return the digests of the zeros that a link test sends. The tester wants one byte back, and the node none."""
    loads = (wire.Load(memoryview(bytes(size)), wanted) for size in LOADS_BYTES for wanted in (0, 1))
    return frozenset(blake3(wire.encode(load)).hexdigest() for load in loads)
