"""Imitates a machine that computes wrong means for the chunks that it owns: scaled, negated, zero or NaN.

In a simulation, use `faulty_owners`. For a real `tapestry join` or `bootstrap`, use `RealOwnerFault`, which copies this
file into the peer's import path and tells the copy its factor through a file.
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
# Python runs this in each process of a real peer. It installs the fault only when the node imports its rounds, because
# importing numpy starts threads, and the trainer cannot enter its sandbox once it has threads.
_SITECUSTOMIZE = """
import sys

class InstallFaultWhenRoundsLoad:
    def find_spec(self, name, path=None, target=None):
        if name == "swarm.round.schemes.aggregation":
            import faulty_owner
            self.fault = faulty_owner.faulty_owners(faulty_owner.FaultByFile())
            self.fault.__enter__()

sys.meta_path.insert(0, InstallFaultWhenRoundsLoad())
"""


@dataclass
class OwnerFault:
    """Says which owners compute wrong means. A test may change it at any time."""

    factors: dict[str, float] = field(default_factory=dict[str, float])
    """For each faulty peer's id, the factor by which it multiplies its means."""
    spoils: set[str] = field(default_factory=lambda: {"sums", "results"})
    """Which means are wrong: the "sums" of a region or cohort, the final "results", or both."""
    struck: set[str] = field(default_factory=set[str])
    """The peers that have computed a wrong mean so far."""

    def factor_of(self, peer: str) -> float:
        return self.factors.get(peer, 1.0)


@dataclass
class FaultByFile(OwnerFault):
    """A fault that reads its factor from a file beside this module's copy, whenever that file exists."""

    def factor_of(self, peer: str) -> float:
        try:
            return float(Path(__file__).with_name(_FACTOR_FILE).read_text())
        except OSError, ValueError:
            return 1.0


@contextmanager
def faulty_owners(fault: OwnerFault | None = None) -> Generator[OwnerFault]:
    """Make owners multiply their means by their factors before they encode them."""
    fault = fault or OwnerFault()
    real_encode = Owner._encode

    def scale_and_encode(owner: Owner, chunk: int, closed_sum: ClosedSum, codec: Codec) -> Encoded:
        attempt = owner._attempt
        peer = attempt.roster.peers[attempt.index]
        factor = fault.factor_of(peer)
        if factor != 1:
            kind = "results" if owner._scope(chunk).group is attempt.plan.root else "sums"
            if kind in fault.spoils:
                fault.struck.add(peer)
                with np.errstate(invalid="ignore"):
                    closed_sum.values_n[:] *= np.float32(factor)
        return real_encode(owner, chunk, closed_sum, codec)

    with patch.object(Owner, "_encode", scale_and_encode):
        yield fault


class RealOwnerFault:
    """A fault for a real peer that is started with `environment`. The peer is sound until `set` is called."""

    def __init__(self, folder: Path) -> None:
        self._site = folder / "site-packages"  # a node may read only folders of this name
        self._site.mkdir(parents=True)
        shutil.copy(__file__, self._site)
        (self._site / "sitecustomize.py").write_text(_SITECUSTOMIZE)
        self.environment = {"PYTHONPATH": str(self._site)}

    def set(self, factor: float) -> None:
        """Make the peer multiply its means by `factor`, such as 1000 or -1, from now on."""
        (self._site / _FACTOR_FILE).write_text(str(factor))
