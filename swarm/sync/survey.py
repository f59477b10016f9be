"""Asks other peers how far they are in the run, to find out whom to download from.

A peer's *head* is its last committed round. The answers are only claims, which are verified when the data arrives.
"""

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.transport import StreamLostError
from swarm.vector.digest import merkle_root_async

_SURVEY_LIMIT_S = 2.0
"""Peers that take longer than this to report their status are tried last for everything else."""


@dataclass
class Survey:
    """The heads that some peers claim to have. None of the claims has been verified."""

    sources: list[PeerId] = field(default_factory=list[PeerId])
    """All peers, ordered by the furthest head and then by the quickest answer. Those that gave none come last."""
    statuses: dict[PeerId, wire.Status] = field(default_factory=dict[PeerId, wire.Status])
    refusals: dict[PeerId, str] = field(default_factory=dict[PeerId, str])

    @property
    def furthest(self) -> int:
        """The furthest round that any peer claims, or -1 if none answered."""
        return max((status.head for status in self.statuses.values()), default=-1)

    @property
    def reasons(self) -> str:
        """The refusals in parentheses, ready to append to a message, or an empty string if there were none."""
        if not self.refusals:
            return ""
        return f" ({'; '.join(sorted(self.refusals.values()))})"


async def survey(caller: Caller, peers: Sequence[PeerId]) -> Survey:
    """Ask all peers for their heads at once, and rank them by their answers."""
    result = Survey()

    async def ask(peer: PeerId) -> None:
        try:
            async with asyncio.timeout(_SURVEY_LIMIT_S):
                status = await caller.ask(peer, wire.GetStatus(), wire.Status, wire.MAX_REQUEST_BYTES, _SURVEY_LIMIT_S)
            result.statuses[peer] = status
        except ProtocolError as error:
            result.refusals[peer] = str(error)
        except StreamLostError, TimeoutError:
            return

    others = [peer for peer in dict.fromkeys(peers) if peer != caller.peer_id]
    await asyncio.gather(*map(ask, others))
    # The sort is stable, so peers with the same head stay in the order in which they answered.
    result.sources = sorted(result.statuses, key=lambda peer: -result.statuses[peer].head)
    result.sources += [peer for peer in others if peer not in result.statuses]
    return result


async def offers_initial_state(run: Run, caller: Caller, peers: Iterable[PeerId], limit_s: float) -> bool:
    """Return whether any of these peers offers the initial weights that the charter names."""
    for peer in peers:
        answer = await caller.try_ask(peer, wire.GetState(0, ()), wire.StateIs, wire.MAX_CONTROL_BYTES, limit_s)
        if answer is None or not answer.leaves:
            continue
        digest = await merkle_root_async(answer.leaves)
        if digest.hex() == run.charter.model.state_digest:
            return True
    return False
