"""Events of a run's rules: documents that were taken, refused or contradict each other, and the rules in force."""

from swarm.events.base import Event


class DocumentTaken(Event, frozen=True, kw_only=True):
    """This peer has received a new, valid amendment or revocation. `RulesInForce` follows when it takes effect."""

    kind: str
    """`amendment` or `revocation`."""
    digest: str
    told: str
    """Its effect, in a sentence."""


class DocumentRefused(Event, frozen=True, kw_only=True):
    """A governance document that is not valid here. Nothing changes."""

    code: str
    """`malformed`, `gap`, `refused`, or `too_many`."""
    reason: str


class MembersEquivocated(Event, frozen=True, kw_only=True):
    """Members have signed two different amendments with the same number (`epoch`). This peer keeps the first."""

    epoch: int
    signers: tuple[str, ...]
    """Keys of the members that signed both, if the first amendment is at hand."""
    reason: str


class RulesInForce(Event, frozen=True, kw_only=True):
    """The rules that this peer follows have changed."""

    round: int
    """The first round that they govern here."""
    epoch: int
    """The number of amendments in force."""
    revocations: int


class RunFinishing(Event, frozen=True, kw_only=True):
    """A record has set the run's last round. The learning rate falls until then."""

    round: int
    last_round: int
    """0 if members have called the end off."""


class RunEnded(Event, frozen=True, kw_only=True):
    """This peer is stopping because the run has ended."""

    round: int
    is_final: bool
    """Whether the records name this round as the last. Otherwise other peers may hold a later one."""
    reason: str


class MembersAwaited(Event, frozen=True, kw_only=True):
    """The members and the signatures that a run waits for. Each such event replaces the last one."""

    absent: tuple[str, ...]
    """Members without a running peer."""
    invited: tuple[str, ...]
    """A sentence on each open invitation."""
    proposals: tuple[str, ...]
    """A sentence on each open proposal."""
    pauses: bool
    """Whether too few members are there for a secure sum."""
