"""Defines the events about a run's rules: amendments, revocations, open proposals, and the end of the run."""

from swarm.events.base import Event


class DocumentTaken(Event, frozen=True, kw_only=True):
    """This peer has received a new, valid governance document. `RulesInForce` follows when it takes effect."""

    kind: str
    """The kind of document: `amendment`, `revocation`, `withdrawal` or `key change`."""
    digest: str
    told: str
    """A sentence that describes the document's effect."""
    member: str = ""
    """The member whose key a key change replaces."""


class DocumentRefused(Event, frozen=True, kw_only=True):
    """This peer has received an amendment or revocation that is not valid here. Nothing changes."""

    code: str
    """One of `malformed`, `gap`, `refused` and `too_many`."""
    reason: str


class MembersEquivocated(Event, frozen=True, kw_only=True):
    """Members have signed two different amendments with the same number (`epoch`). This peer keeps the first."""

    epoch: int
    signers: tuple[str, ...]
    """The keys of the members that signed both, if this peer has the first amendment."""
    reason: str


class RulesInForce(Event, frozen=True, kw_only=True):
    """The rules that this peer follows have changed."""

    round: int
    """The first round that they govern here."""
    epoch: int
    """The number of amendments in force."""
    revocations: int


class RestBegan(Event, frozen=True, kw_only=True):
    """The run has trained on its planned tokens, so this peer makes no steps until `RestEnded`."""

    round: int
    tokens: int
    """The tokens on record."""
    has_server: bool = False
    """Whether a server keeps the model and tells when the rest is over, so that this peer may wait offline."""


class RestEnded(Event, frozen=True, kw_only=True):
    """A run that was resting continues, because it has more planned tokens, is finishing, or was rolled back."""

    round: int


class RunFinishing(Event, frozen=True, kw_only=True):
    """A record has set the run's last round. The learning rate falls until then."""

    round: int
    last_round: int
    """The run's last round, or 0 if the members have called the end off."""


class RunEnded(Event, frozen=True, kw_only=True):
    """This peer is stopping because the run has ended."""

    round: int
    is_final: bool
    """Whether the records name this round as the last. Otherwise other peers may hold a later one."""
    reason: str
    missed_round: int = 0
    """The run's last round if it has finished without this peer, and otherwise 0."""
    finished_members: tuple[str, ...] = ()
    """In that case, the members whose peers have the final model."""


class MembersAwaited(Event, frozen=True, kw_only=True):
    """The members and the signatures that a run waits for. Each such event replaces the last one."""

    absent: tuple[str, ...]
    """The members without a running peer."""
    invited: tuple[str, ...]
    """A sentence about each open invitation."""
    proposals: tuple[str, ...]
    """A sentence about each open proposal."""
    pauses: bool
    """Whether the run is paused because too few members are present for a secure sum or a quorum."""
    needs_signature: bool = False
    """Whether a proposal waits for this peer's member. On a node without a member, whether one waits for anybody."""
    missing_voters: tuple[str, ...] = ()
    """If it lacks a quorum, the members whose voting peers are offline."""
