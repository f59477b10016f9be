"""Derives the charter of a random schedule, and the grouping of its peers, from its seed."""

import random
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Literal
from unittest.mock import patch

import msgspec

from peers.founding.options import RunOptions
from peers.founding.pacing import with_pacing
from swarm.chain.run import Run
from swarm.charter.manifest import Charter, Mean, Region
from swarm.charter.needs import with_needs
from swarm.charter.rules import MIN_CHUNKS_PER_FRAGMENT
from swarm.identity.peer_id import PeerId
from swarm.reduce.attempt import WINDOW_CHUNKS
from swarm.reduce.group_tree import MAX_GROUP_PEERS
from swarm.vector.digest import state_digest
from tests.simulation import initial_weights, make_charter

JURISDICTIONS = ("DE", "JP", "US")
REGIONS = tuple(Region(name=code.lower(), jurisdictions=(code,)) for code in JURISDICTIONS)
RATES_BPS = (0, 10_000_000, 40_000_000, 100_000_000)
CEILING_S = 10.0
_SLOW_LINK = RunOptions(link_mbit=0.001)
"""As slow for the tiny model here as a home link is for a real one."""


@dataclass(frozen=True)
class Shape:
    """One seed's charter, and the groups of its peers."""

    codec: str
    levels: int
    regions: int
    chunk_elements: int
    group_peers: int | None
    """Peers after which a region forms cohorts; None for as many as outside tests."""
    has_rates: bool
    """Whether links are said to be unequal."""
    result_codec: str
    is_guarded: bool
    fragments: int = 1
    waits: bool = True
    """False if trainers make steps beside the rounds."""
    is_founded: bool = False
    """Whether the code of `tapestry found` chooses codecs, fragments, overlap and outer step."""
    layout: Literal["strided", "contiguous"] = "strided"

    @classmethod
    def draw(cls, draw: random.Random) -> "Shape":
        return cls(
            codec=draw.choice(("int8", "int2", "int3", "int4", "bfloat16", "float32")),
            levels=draw.choice((1, 2, 2)),
            regions=draw.randint(1, 3),
            chunk_elements=draw.choice((100, 256, 256, 1200)),
            group_peers=draw.choice((None, None, 2, 3)),
            has_rates=draw.random() < 0.4,
            result_codec=draw.choice(("", "", "int8", "int3", "int2")),
            is_guarded=draw.random() < 0.5,
        )

    def streamed(self, draw: random.Random) -> "Shape":
        """A third of the shapes stay, a third are what `tapestry found` writes, and a third mix their parts."""
        match draw.randrange(3):
            case 0:
                return self
            case 1:
                chosen = replace(self, codec="int2", result_codec="int3", fragments=4, waits=False)
                return replace(chosen, chunk_elements=256, is_guarded=True, is_founded=True)
            case _:
                fragments, waits = draw.choice(((1, False), (2, False), (2, True), (3, False), (3, True)))
                return replace(self, fragments=fragments, waits=waits)

    @property
    def elements(self) -> int:
        if self.fragments == 1:
            return 1200
        # One short chunk more, so that the fragments differ in size.
        return self.fragments * MIN_CHUNKS_PER_FRAGMENT * self.chunk_elements + 70

    def charter(self, genesis: int, witnesses: tuple[PeerId, ...]) -> Charter:
        made = make_charter(
            genesis,
            witnesses=witnesses,
            elements=self.elements,
            chunk_elements=self.chunk_elements,
            codec=self.codec,
            ceiling_s=CEILING_S,
            regions=REGIONS[: self.regions],
        )
        reduce = msgspec.structs.replace(made.reduce, levels=self.levels, result_codec=self.result_codec)
        made = msgspec.structs.replace(made, reduce=reduce, aggregation=Mean(guarded=self.is_guarded))
        made = msgspec.structs.replace(
            made, training=msgspec.structs.replace(made.training, fragment_layout=self.layout)
        )
        if self.is_founded:
            made = with_pacing(made, _SLOW_LINK)
            # The initial state includes the outer rule's vectors, and that rule has changed.
            run = Run(made)
            zeros_VN = run.outer_optimizer.zero_state(self.elements)
            digest = state_digest(run.grid, initial_weights(self.elements), zeros_VN).hex()
            return msgspec.structs.replace(made, model=msgspec.structs.replace(made.model, state_digest=digest))
        training = msgspec.structs.replace(made.training, fragments=self.fragments, waits=self.waits)
        return with_needs(msgspec.structs.replace(made, training=training))

    def rates(self, draw: random.Random) -> tuple[int, int]:
        return (draw.choice(RATES_BPS), draw.choice(RATES_BPS)) if self.has_rates else (0, 0)

    @contextmanager
    def in_force(self, window_chunks: int = WINDOW_CHUNKS) -> Generator[None]:
        """Makes groups as small as this shape wants them, and owners' windows as small as in a run of many chunks."""
        with (
            patch("swarm.reduce.group_tree.MAX_GROUP_PEERS", self.group_peers or MAX_GROUP_PEERS),
            patch("swarm.reduce.attempt.WINDOW_CHUNKS", window_chunks),
        ):
            yield
