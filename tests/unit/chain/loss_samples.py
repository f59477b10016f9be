"""Builds rosters that state held-out losses, and the losses of a healthy run."""

from collections.abc import Sequence

from swarm.chain.participant import Participant
from swarm.chain.roster import Roster
from swarm.identity.peer_id import PeerId
from swarm.net import wire


def roster_with_losses(round_number: int, losses: Sequence[float | None], age: int = 0) -> Roster:
    participants = tuple(
        Participant(
            PeerId(f"p{index}"),
            "open",
            "world",
            contributes=True,
            dialable=True,
            tokens=1,
            held_out=loss,
            held_out_age=age,
        )
        for index, loss in enumerate(losses)
    )
    return Roster(round_number, wire.Ballot(1, PeerId("p0")), participants, weights=(1,) * len(participants))


def healthy_loss(rounds: int) -> float:
    """Return the loss after some rounds of a typical run, which falls ever more slowly towards 2."""
    return 2.0 + 9.0 / rounds**0.4
