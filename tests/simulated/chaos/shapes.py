"""Draws the shape of a fault schedule's run: the settings of its charter, and how its peers form groups."""

import random
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Literal
from unittest.mock import patch

from peers.founding.options import RunOptions
from peers.founding.pacing import with_pacing
from swarm.charter.manifest import Charter, Mean, Region
from swarm.charter.needs import with_needs
from swarm.charter.rules import MIN_CHUNKS_PER_FRAGMENT
from swarm.identity.peer_id import PeerId
from swarm.reduce.attempt import WINDOW_CHUNKS
from swarm.reduce.group_tree import MAX_GROUP_PEERS
from tests.governing import change_charter
from tests.legacy_charters import legacy_charter
from tests.simulation import with_initial_state_digest

JURISDICTIONS = ("DE", "JP", "US")
REGIONS = tuple(Region(name=code.lower(), jurisdictions=(code,)) for code in JURISDICTIONS)
RATES_BPS = (0, 10_000_000, 40_000_000, 100_000_000)
CEILING_S = 10.0
_SLOW_LINK = RunOptions(link_mbit=0.001)
"""A link that is as slow for the tiny model here as a home link is for a real one."""


@dataclass(frozen=True)
class Shape:
    """The settings of one seed's run."""

    codec: str
    levels: int
    """With 2, each region sums its updates before they cross a border."""
    regions: int
    chunk_elements: int
    group_peers: int | None
    """The size above which a region splits into smaller groups (cohorts), or None for the real limit."""
    has_rates: bool
    """Whether peers declare unequal link rates."""
    result_codec: str
    is_guarded: bool
    fragments: int = 1
    waits: bool = True
    """False if trainers keep training during a round."""
    is_founded: bool = False
    """Whether the code of `tapestry found` chooses codecs, fragments, overlap and outer step."""
    layout: Literal["strided", "contiguous"] = "strided"

    @classmethod
    def draw(cls, rng: random.Random) -> "Shape":
        """Draw a shape in which each round averages the whole model while the trainers wait."""
        return cls(
            codec=rng.choice(("int8", "int2", "int3", "int4", "bfloat16", "float32")),
            levels=rng.choice((1, 2, 2)),
            regions=rng.randint(1, 3),
            chunk_elements=rng.choice((100, 256, 256, 1200)),
            group_peers=rng.choice((None, None, 2, 3)),
            has_rates=rng.random() < 0.4,
            result_codec=rng.choice(("", "", "int8", "int3", "int2")),
            is_guarded=rng.random() < 0.5,
        )

    def draw_streaming(self, rng: random.Random) -> "Shape":
        """Return this shape unchanged, or with the settings of `tapestry found`, or with other fragments or overlap."""
        match rng.randrange(3):
            case 0:
                return self
            case 1:
                return replace(
                    self,
                    codec="int2",
                    result_codec="int3",
                    fragments=4,
                    waits=False,
                    chunk_elements=256,
                    is_guarded=True,
                    is_founded=True,
                )
            case _:
                fragments, waits = rng.choice(((1, False), (2, False), (2, True), (3, False), (3, True)))
                return replace(self, fragments=fragments, waits=waits)

    def draw_rates(self, rng: random.Random) -> tuple[int, int]:
        """Draw the upload and download rates that one peer declares. Zero means unknown."""
        if not self.has_rates:
            return 0, 0
        return rng.choice(RATES_BPS), rng.choice(RATES_BPS)

    @property
    def elements(self) -> int:
        if self.fragments == 1:
            return 1200
        # One more short chunk makes the fragments differ in size.
        return self.fragments * MIN_CHUNKS_PER_FRAGMENT * self.chunk_elements + 70

    def make_charter(self, genesis_peers: int, witnesses: tuple[PeerId, ...]) -> Charter:
        charter = legacy_charter(
            genesis_peers,
            witnesses=witnesses,
            elements=self.elements,
            chunk_elements=self.chunk_elements,
            codec=self.codec,
            ceiling_s=CEILING_S,
            regions=REGIONS[: self.regions],
        )
        charter = change_charter(
            charter,
            reduce={"levels": self.levels, "result_codec": self.result_codec},
            aggregation=Mean(guarded=self.is_guarded),
            training={"fragment_layout": self.layout},
        )
        if self.is_founded:
            return with_initial_state_digest(with_pacing(charter, _SLOW_LINK))
        return with_needs(change_charter(charter, training={"fragments": self.fragments, "waits": self.waits}))

    @contextmanager
    def patch_limits(self, *, has_small_windows: bool) -> Generator[None]:
        """Make groups as small as this shape wants them.

        With `has_small_windows`, owners keep only two chunks open, so that senders wait as in a run of many chunks.
        """
        with (
            patch("swarm.reduce.group_tree.MAX_GROUP_PEERS", self.group_peers or MAX_GROUP_PEERS),
            patch("swarm.reduce.attempt.WINDOW_CHUNKS", 2 if has_small_windows else WINDOW_CHUNKS),
        ):
            yield
