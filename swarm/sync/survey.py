"""Asks donors for their heads, and orders the donors by the answers. No answer is trusted."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field

from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.transport import StreamLostError

_LIMIT_S = 2.0
"""Donors that take longer to answer are asked for everything else last."""


@dataclass
class Survey:
    """The answers of some donors."""

    donors: list[PeerId] = field(default_factory=list[PeerId])
    """The furthest round first, then the quickest answer; silent donors last."""
    statuses: dict[PeerId, wire.Status] = field(default_factory=dict[PeerId, wire.Status])
    refusals: dict[PeerId, str] = field(default_factory=dict[PeerId, str])

    @property
    def furthest(self) -> int:
        """The furthest round that a donor names; -1 if all are silent."""
        return max((status.head for status in self.statuses.values()), default=-1)

    @property
    def reasons(self) -> str:
        """The refusals, in brackets for a message."""
        return f" ({'; '.join(sorted(self.refusals.values()))})" if self.refusals else ""


async def survey(caller: Caller, donors: Sequence[PeerId]) -> Survey:
    found = Survey()

    async def ask(donor: PeerId) -> None:
        try:
            async with asyncio.timeout(_LIMIT_S):
                status = await caller.ask(donor, wire.GetStatus(), wire.Status, wire.MAX_REQUEST_BYTES, _LIMIT_S)
        except ProtocolError as error:
            found.refusals[donor] = str(error)
        except (StreamLostError, TimeoutError):
            return
        else:
            found.statuses[donor] = status

    others = [donor for donor in dict.fromkeys(donors) if donor != caller.peer_id]
    await asyncio.gather(*map(ask, others))
    found.donors = sorted(found.statuses, key=lambda donor: -found.statuses[donor].head)
    found.donors += [donor for donor in others if donor not in found.statuses]
    return found
