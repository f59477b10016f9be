"""The charter of a played run: as `tapestry charter new` writes it for its inner steps, with a state 0 of zeros."""

import tempfile
from dataclasses import replace
from pathlib import Path

import msgspec
import numpy as np

from benchmarks.engines.tapestry_peer import Card
from benchmarks.overlap.rows import Played
from swarm.charter.manifest import Charter
from swarm.vector.flatten import schema_digest


def charter_for(played: Played, cards: list[Card]) -> Charter:
    """Every peer is in genesis and has a member of its own."""
    from peers.cli.charter.draft import draft  # the command line, needed by one peer only
    from peers.founding.pacing import paced
    from peers.models.model import state0_digest

    with tempfile.TemporaryDirectory() as folder:
        config = Path(folder) / "model.json"
        config.write_text("{}")
        made = draft(
            out=Path(folder) / "charter.toml",
            name="bench",
            region=["home=DE"],
            founder=[cards[0].member],
            member=[f"member{rank}={card.member}" for rank, card in enumerate(cards)],
            genesis=[f"member{rank}={card.peer}" for rank, card in enumerate(cards)],
            config=config,
            inner_steps=played.inner_steps,
        )
    model = msgspec.structs.replace(
        made.charter.model,
        parameters=played.parameters,
        schema_digest=schema_digest((("weight", (played.parameters,)),)),
    )
    wish = replace(made.wish, link_mbit=played.link_bps / 1e6, phase_s=played.step_s * played.inner_steps)
    charter, _ = paced(msgspec.structs.replace(made.charter, model=model), wish)
    digest = state0_digest(np.zeros(played.parameters, np.float32), charter.outer, charter.reduce)
    return msgspec.structs.replace(charter, model=msgspec.structs.replace(model, state_digest=digest))
