"""Keeps what other peers say about rounds while this one is busy, and limits how far it trusts them."""

from dataclasses import dataclass, field

from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.net.tasks import Signal

MAX_ATTEMPT = 2**40
"""Never reached: no claim raises an attempt by more than a step, and each such step takes an attempt."""
MAX_STEP = 8
"""Attempts by which a peer follows others at once. It follows a larger lead in several steps."""
MAX_CLOCKED_STEP = 2**16
"""The same where rounds go by the clock. Idle voters make no attempts, so they cannot follow in steps."""
FORMING = "forming"
"""The phase in the status of a leader that collects joins for a clocked round."""
DOUBT_S = 5.0
"""How long this peer ignores claims of later rounds after one that no record proved."""


@dataclass
class News:
    """News from other peers; `changed` fires on each."""

    record: bytes | None = None
    called_attempt: int = 0
    """Highest attempt of the open round that another elector is in, at most `MAX_STEP` beyond this peer's own."""
    restarts: tuple[bytes, ...] = ()
    """The newest founders' restarts, verified and not yet in force here."""
    better: PeerId | None = None
    """A peer whose chain parted from this peer's and is the better one."""
    known_head: int = 0
    """Highest round that another peer says is committed and whose record was not pushed here."""
    doubted_until_s: float = 0.0
    """Until this time, claims of later rounds are ignored."""
    is_state_suspect: bool = False
    """Whether a newcomer has asked for a piece of the state that was damaged."""
    changed: Signal = field(default_factory=Signal)

    def told_ahead(self, head: int) -> None:
        """Another peer says it has committed round `head`, the open one here or a later one."""
        if monotonic_s() < self.doubted_until_s:
            return
        self.known_head = max(self.known_head, head)
        self.changed.fire()

    def told_better(self, peer: PeerId) -> None:
        """Notes a peer whose chain parted from this one, and was verified as the better one."""
        self.better = peer
        self.changed.fire()

    def suspect_state(self) -> None:
        self.is_state_suspect = True
        self.changed.fire()

    def doubt_claims(self) -> None:
        """Ignores claims for a while, since no peer had the records of a round that was said to be committed."""
        self.doubted_until_s = monotonic_s() + DOUBT_S
