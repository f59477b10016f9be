"""Sends the updates of groups of peers, all honest or with one broken peer, through the owners' guards.

Owners take turns and keep their judges over all rounds. Updates carry no residuals.

Shape letters: R rounds, P peers, N elements of the vector, n of a chunk.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import product

import numpy as np

from swarm.identity.peer_id import PeerId
from swarm.reduce.guarded_sum import GuardedSum, Merged
from swarm.reduce.judge import Judge
from swarm.vector.codec import BLOCK_ELEMENTS, Codec, make_codec
from swarm.vector.grid import Grid, Vector, sum_of_squares
from tests.lab.languages.updates import LANGUAGES, Training

HONEST = ((0, 1, 3), (0, 1, 2, 4), (0, 1, 2, 5), (0, 1, 2), (0, 1, 2, 3, 4, 5), (0, 1, 2, 6), (0, 3, 4, 5, 6))
"""Groups of honest peers, as indices into `LANGUAGES`."""
BROKEN = ((0, 1, 2), (0, 1, 3, 4, 5, 2))
"""Groups whose last peer gets each of `FAULTS`."""
FAULTS = ("loud", "negated", "noise", "noise from round 2")


@dataclass
class Row:
    """The result for one group, codec and fault. Each list has one figure for each round."""

    training: Training
    codec: str
    crew: str
    """The languages of the group's peers. Result files have this key."""
    fault: str
    chunks: int
    without_honest: list[int] = field(default_factory=list[int])
    """Chunks that lack an honest peer."""
    without_broken: list[int] = field(default_factory=list[int])
    error: list[float] = field(default_factory=list[float])
    """Distance from the honest peers' exact mean, as a share of that mean's length."""
    least_directions: float = 1.0
    """The lowest share of the others' agreement that an owner held for an honest peer. It leaves out below -0.5."""
    least_magnitudes: float = 1.0
    """The same for magnitudes. An owner leaves out below 0.1."""

    @property
    def holds(self) -> bool:
        """Whether the guards kept all honest peers, caught the fault, and left a mean near the honest one."""
        is_missed = self.fault in ("negated", "noise") and self.without_broken[-1] < self.chunks
        return not any(self.without_honest) and not is_missed and max(self.error) < 1


def rows(training: Training, x_RPN: Vector, chunk_elements: int) -> Iterator[Row]:
    """Yield a row for every group, fault and codec. A seventh peer is German too, with AdamW among peers with Muon."""
    grid = Grid(x_RPN.shape[-1], chunk_elements)
    names = (*LANGUAGES, "de-adamw")
    noise_N = np.random.default_rng(0).standard_normal(grid.elements, np.float32)
    honest = [group for group in HONEST if max(group) < x_RPN.shape[1]]
    for codec, (group, fault) in product(("int8", "int2"), (*product(honest, [""]), *product(BROKEN, FAULTS))):
        row = Row(training, codec, " ".join(names[peer] for peer in group), fault, grid.chunks)
        judges = [Judge() for _ in group]
        for number, all_PN in enumerate(x_RPN, 1):
            x_PN = [all_PN[peer] for peer in group]
            x_PN[-1] = _apply_fault(x_PN[-1], fault, number, noise_N)
            _add_round(row, grid, x_PN, judges)
        yield row


def _apply_fault(x_N: Vector, fault: str, round_number: int, noise_N: Vector) -> Vector:
    if fault == "noise" or (fault == "noise from round 2" and round_number >= 2):
        return np.roll(noise_N, round_number) * np.float32((sum_of_squares(x_N) / x_N.size) ** 0.5)
    return x_N * np.float32({"loud": 100, "negated": -1}.get(fault, 1))


def _add_round(row: Row, grid: Grid, x_PN: Sequence[Vector], judges: Sequence[Judge]) -> None:
    """Merge one round's updates chunk by chunk, and add the round's figures to `row`."""
    codec = make_codec(row.codec, BLOCK_ELEMENTS[row.codec])
    honest = len(x_PN) - bool(row.fault)
    without_honest = 0
    without_broken = 0
    wrong = 0.0
    whole = 0.0
    for chunk in range(grid.chunks):
        x_Pn = [x_N[grid.bounds(chunk)] for x_N in x_PN]
        owner = (chunk + len(row.error)) % len(x_PN)
        merged = _merge(codec, x_Pn, owner, judges[owner])
        for peer in range(honest):
            directions, magnitudes = judges[owner].shares(PeerId(str(peer)))
            row.least_directions = min(row.least_directions, round(directions, 3))
            row.least_magnitudes = min(row.least_magnitudes, round(magnitudes, 3))
        without_honest += bool(merged.left_out - {str(honest)})
        without_broken += str(honest) in merged.left_out
        exact_n = sum(x_Pn[1:honest], x_Pn[0]) / np.float32(honest)
        wrong += sum_of_squares(merged.values_n - exact_n)
        whole += sum_of_squares(exact_n)
    row.without_honest.append(without_honest)
    row.without_broken.append(without_broken)
    row.error.append(round((wrong / whole) ** 0.5, 3))


def _merge(codec: Codec, x_Pn: Sequence[Vector], owner: int, judge: Judge) -> Merged:
    guarded = GuardedSum(codec, judge, len(x_Pn), x_Pn[0].size)
    for peer, x_n in enumerate(x_Pn):
        if peer == owner:
            guarded.add_own(PeerId(str(peer)), x_n, 1)
        else:
            guarded.add_part(PeerId(str(peer)), codec.encode(x_n), 1)
    return guarded.merge()
