"""Notes what happens in a simulation. Rounds and counted tokens come from the records that peers write to disk."""

from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field

from benchmarks.home.links import HostLink
from swarm.chain.records import Decided
from swarm.chain.verdicts import Standing
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.reduce.plan import ReducePlan


@dataclass
class Session:
    """One machine, from when it is switched on until it goes off."""

    host: int
    from_s: float
    is_pc: bool = True
    to_s: float | None = None
    seated_s: float | None = None
    counted_s: float | None = None
    """When a record first held its update."""
    computing_s: float = 0.0
    """Since it was seated."""
    tokens: float = 0.0
    tokens_per_s: float = 0.0
    open_tokens: float = 0.0
    """Since its last update."""
    handed_over: tuple[int, int] = (0, 0)
    """Round and tokens of its last update."""

    def computed(self, from_s: float, to_s: float, tokens_per_s: float) -> None:
        self.tokens_per_s = tokens_per_s
        self.tokens += (to_s - from_s) * tokens_per_s
        self.open_tokens += (to_s - from_s) * tokens_per_s
        if self.seated_s is not None:
            self.computing_s += to_s - max(from_s, self.seated_s)


@dataclass(frozen=True, kw_only=True)
class Round:
    """A record with updates."""

    at_s: float
    roster_s: float
    """When its roster was closed."""
    counted: int
    tokens: float
    """An update counts by the share of the chunks that hold it. PCs with a fault are left out."""
    claims: tuple[int, ...]
    """The tokens that the rate's schedule follows: those of all seats that have not failed their audits."""
    dialable: int
    owner_share: float
    leader_bytes: float
    busiest_bytes: float
    """The most bytes of coordination that any machine has sent, the DHT's included."""


@dataclass
class Log:
    """The notes of one simulation."""

    links: Mapping[PeerId, HostLink]
    sessions: list[Session] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    """Each ended a peer's process or a task of it."""
    head: int = 0
    _latest: dict[PeerId, Session] = field(default_factory=dict)
    _rounds: dict[bytes, Round] = field(default_factory=dict)
    _previous: dict[bytes, bytes] = field(default_factory=dict)
    _tip: bytes = b""
    _sent_bytes: dict[PeerId, float] = field(default_factory=lambda: defaultdict(float))

    def begin(self, peer: PeerId, host: int) -> Session:
        self._latest[peer] = session = Session(host, monotonic_s(), self.links[peer].host.kind != "server")
        self.sessions.append(session)
        return session

    def saw(self, decided: Decided, plan: ReducePlan | None, roster_s: float | None = None) -> None:
        """Notes a record that a peer has saved, with the plan and the time of the roster that this peer had."""
        if decided.digest in self._previous:
            return
        value, roster, now_s = decided.value, decided.roster, monotonic_s()
        self._previous[decided.digest] = value.previous
        if value.round > self.head:
            self.head, self._tip = value.round, decided.digest
        held = Counter(participant for bitmap in value.contributors for participant in roster.contributors(bitmap))
        for number, participant in enumerate(roster.participants):
            session = self._latest[participant.peer]
            if session.to_s is None:
                session.seated_s = session.seated_s or now_s
                if held[number] and participant.tokens and session.tokens:
                    session.counted_s = session.counted_s or now_s
        before, leader = self._sent_bytes, roster.ballot.leader
        self._sent_bytes = {peer: link.coordination_bytes for peer, link in self.links.items()}
        if not held:
            return
        chunks = len(value.contributors)
        owned = Counter(plan.owner(plan.root, chunk, frozenset()) for chunk in range(chunks)) if plan else Counter()
        honest = [participant for participant in held if not self.links[roster.peers[participant]].host.fault]
        failed = {peer for peer, standing in roster.standing.items() if standing is Standing.FAILED}
        self._rounds[decided.digest] = Round(
            at_s=now_s,
            roster_s=roster_s or now_s,
            counted=sum(roster.peers[participant] not in failed for participant in held),
            tokens=sum(roster.participants[participant].tokens * held[participant] / chunks for participant in honest),
            claims=tuple(
                one.tokens for one in roster.participants if one.contributes and one.tokens and one.peer not in failed
            ),
            dialable=sum(participant.dialable for participant in roster.participants),
            owner_share=max(owned.values(), default=0) / chunks,
            leader_bytes=self._sent_bytes[leader] - before[leader],
            busiest_bytes=max(sent - before[peer] for peer, sent in self._sent_bytes.items()),
        )

    @property
    def forks(self) -> int:
        """Records that follow the same record as another one does."""
        return len(self._previous) - len(set(self._previous.values()))

    def rounds(self) -> list[Round]:
        """The rounds with updates in the longest chain, oldest first."""
        found, digest = list[Round](), self._tip
        while digest in self._previous:
            if digest in self._rounds:
                found.append(self._rounds[digest])
            digest = self._previous[digest]
        return found[::-1]
