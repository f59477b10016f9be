"""Asks a peer which past states of the model it can restore, so that a founder can roll the run back to one of them.

Such a peer, the *holder*, restores a state by loading a checkpoint and replaying the rounds after it.
"""

import asyncio
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass

from swarm.chain.position import stored_digest
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.transport import StreamLostError
from swarm.observer.entrance import ASK_LIMIT_S

_RESTORE_PASSES = 4
"""The passes over a state to restore it: a peer reads and hashes a checkpoint, and may meet a damaged one first."""


@dataclass(frozen=True)
class RestorableState:
    """A past state of the verified chain that a peer can restore."""

    round: int
    holder: PeerId
    age_s: float | None
    """The state's age according to the holder's files, or None if it does not know."""


def restore_limit_s(run: Run) -> float:
    """Return the longest time that a peer may take to restore one state."""
    # A *pass* goes through a whole state once. Besides the passes over its checkpoint, the peer may replay all rounds
    # that it keeps, each of which touches one fragment of the state.
    replay_passes = run.kept_rounds / run.fragments.count
    return 3 * ASK_LIMIT_S + (_RESTORE_PASSES + replay_passes) * run.state_pass_s


async def ask_for_states(
    caller: Caller,
    run: Run,
    holder: PeerId,
    *,
    last_round: int,
    max_offers: int,
    load_record: Callable[[int], bytes | None],
    report: Callable[[str], None],
) -> list[RestorableState]:
    """Return the states that a peer can restore, from `last_round` downwards. If it fails, return those so far.

    Args:
        max_offers: the number of states after which the peer is no longer listened to.
        load_record: returns a round's verified record. States of any other chain are left out.
        report: receives the current activity, for a progress display.
    """
    states: list[RestorableState] = []
    previous_round = last_round + 1
    with suppress(StreamLostError, ProtocolError, TimeoutError):
        stream = await caller.open(holder, wire.GetRestorable(last_round), ASK_LIMIT_S)
        with closing(stream):
            for _ in range(max_offers):
                async with asyncio.timeout(restore_limit_s(run)):
                    offer = await stream.receive(wire.Restorable | wire.Missing, wire.MAX_REQUEST_BYTES)
                # `Missing` marks the end of the list, whose rounds must descend.
                if isinstance(offer, wire.Missing) or not 0 <= offer.round < previous_round:
                    break
                previous_round = offer.round
                report(f"peers check their checkpoints against the records: round {offer.round}")
                if offer.record == stored_digest(load_record, offer.round):
                    has_plausible_age = offer.age_s is not None and 0 <= offer.age_s < wire.MAX_ROUND
                    states.append(RestorableState(offer.round, holder, offer.age_s if has_plausible_age else None))
    return states
