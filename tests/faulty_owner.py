"""Stands in for a machine whose means as an owner come out wrong: scaled, negated, zero or NaN.

In a simulation, use `faulty_owners`. For a real `tapestry join` or `bootstrap`, use `RealOwnerFault`.
"""

import shutil
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import patch

import numpy as np

from swarm.reduce.open_sums import ClosedSum
from swarm.reduce.owner import Owner
from swarm.vector.codec_base import Codec, Encoded

_FACTOR_FILE = "factor"
_SITECUSTOMIZE = """
import sys

class WhenRoundsLoad:  # not earlier: a trainer's sandbox cannot start beside numpy's threads
    def find_spec(self, name, path=None, target=None):
        if name == "swarm.round.aggregation":
            import faulty_owner
            self.kept = faulty_owner.faulty_owners(faulty_owner.FaultByFile())
            self.kept.__enter__()

sys.meta_path.insert(0, WhenRoundsLoad())
"""


@dataclass
class OwnerFault:
    """A test may change it at any time."""

    factors: dict[str, float] = field(default_factory=dict[str, float])
    """By peer."""
    spoils: set[str] = field(default_factory=lambda: {"sums", "results"})
    struck: set[str] = field(default_factory=set[str])
    """Peers that have spoilt a mean so far."""

    def factor_of(self, peer: str) -> float:
        return self.factors.get(peer, 1.0)


@dataclass
class FaultByFile(OwnerFault):
    """Takes its factor from a file beside this module's copy, whenever that exists."""

    def factor_of(self, peer: str) -> float:
        try:
            return float(Path(__file__).with_name(_FACTOR_FILE).read_text())
        except (OSError, ValueError):
            return 1.0


@contextmanager
def faulty_owners(fault: OwnerFault | None = None) -> Generator[OwnerFault]:
    """While this lasts, owners multiply their means by their factors before they encode them."""
    fault = fault or OwnerFault()
    encode = Owner._encode

    def wrong(self: Owner, chunk: int, taken: ClosedSum, codec: Codec) -> Encoded:
        attempt = self._attempt
        factor = fault.factor_of(peer := attempt.roster.peers[attempt.index])
        if factor != 1 and ("results" if self._scope(chunk)[1] is attempt.plan.root else "sums") in fault.spoils:
            fault.struck.add(peer)
            with np.errstate(invalid="ignore"):
                taken.values_n[:] *= np.float32(factor)
        return encode(self, chunk, taken, codec)

    with patch.object(Owner, "_encode", wrong):
        yield fault


class RealOwnerFault:
    """Start a real peer with `environment`. It is sound until `set` gives it a factor, such as 1000 or -1."""

    def __init__(self, folder: Path) -> None:
        self._site = folder / "site-packages"  # a node reads only folders of this name
        self._site.mkdir(parents=True)
        shutil.copy(__file__, self._site)
        (self._site / "sitecustomize.py").write_text(_SITECUSTOMIZE)
        self.environment = {"PYTHONPATH": str(self._site)}

    def set(self, factor: float) -> None:
        (self._site / _FACTOR_FILE).write_text(str(factor))
