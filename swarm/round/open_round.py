"""One peer's state of the open round. The next round begins with a new `OpenRound`."""

from dataclasses import dataclass, field

from swarm.chain.roster import Roster
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.round.island import Island


@dataclass
class OpenRound:
    """The round after the head."""

    attempt: int = 0
    """The attempt that this peer is in, or was in last; 0 before its first."""
    is_attempting: bool = False
    is_forming: bool = False
    """Whether the current attempt has no roster yet, so that a later attempt may still call this peer away."""
    outlaws: frozenset[PeerId] = frozenset()
    """Electors whose passport on the last record is no longer valid. No peer waits for them or follows them."""
    parted: set[PeerId] = field(default_factory=set[PeerId])
    """Leaders whose streams broke. After one more missed answer they count as dead."""
    island: Island = field(default_factory=Island)
    early_s: float = 0.0
    """Until this time, too many electors were at their inner steps for a quorum; 0 if never."""
    began_s: float = field(default_factory=monotonic_s)
    roster: Roster | None = None
    """The last roster with this peer in it."""
    roster_s: float | None = None
    """When that roster came."""
    proposed: bytes | None = None
    """The last value whose results this peer has saved, with or without a vote."""
    wanted_s: float | None = None
    """Since when this peer knows that a clocked round wants an attempt."""
    rests_until_s: float = 0.0
    """Until this time, this voter asks for no record without updates."""
    has_warned: set[str] = field(default_factory=set[str])
    """Warnings that later attempts need not repeat."""

    def want(self) -> None:
        if self.wanted_s is None:
            self.wanted_s = monotonic_s()

    def seated(self, roster: Roster) -> None:
        self.roster, self.roster_s = roster, monotonic_s()
