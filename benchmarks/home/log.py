"""Logs what happens in a simulation. Rounds and counted tokens come from the records that peers write to disk.

An update is *counted* if a committed round includes it in the mean of some chunk. A *claim* is the number of tokens
that a PC reports for its update. *Coordination traffic* is all that a machine sends except chunks of the model, text
and relayed messages. In a *spot check*, other peers recompute a part of a PC's update to see whether it is genuine.

All times are virtual seconds since the run was founded.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field

from benchmarks.home.links import HostLink
from swarm.chain.records import Decided
from swarm.chain.roster import Roster
from swarm.chain.verdicts import Standing
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.reduce.plan import ReducePlan

OPEN_ROUNDS = 2
"""How many rounds of work may still be unrecorded when the simulation ends."""


@dataclass
class Session:
    """One machine's time from being switched on until it goes off."""

    host: int
    from_s: float
    is_pc: bool = True
    to_s: float | None = None
    """None while the machine is still on."""
    joined_s: float | None = None
    """When it first appeared in a committed roster."""
    counted_s: float | None = None
    """When a record first included its update."""
    computing_s: float = 0.0
    """The time that it has spent in inner steps since its first roster."""
    tokens: float = 0.0
    tokens_per_s: float = 0.0
    open_tokens: float = 0.0
    """The tokens that it has trained on since its last update."""
    last_update_round: int = 0
    last_update_tokens: int = 0

    def last_on_s(self, end_s: float) -> float:
        """Return when the machine went off, or the simulation's end `end_s` if it is still on."""
        return end_s if self.to_s is None else self.to_s

    def wait_s(self, end_s: float) -> int:
        """Return how long the PC waited to be counted. One that never was has waited for as long as it was on."""
        until_s = self.last_on_s(end_s) if self.counted_s is None else self.counted_s
        return round(until_s - self.from_s)

    def add_training(self, from_s: float, to_s: float, tokens_per_s: float) -> None:
        """Add a period of training."""
        self.tokens_per_s = tokens_per_s
        self.tokens += (to_s - from_s) * tokens_per_s
        self.open_tokens += (to_s - from_s) * tokens_per_s
        if self.joined_s is not None:
            self.computing_s += to_s - max(from_s, self.joined_s)


@dataclass(frozen=True, kw_only=True)
class Round:
    """The figures of one committed round with updates."""

    at_s: float
    roster_s: float
    """When its roster was closed."""
    counted: int
    """The number of PCs whose updates counted, without those that have failed their spot checks."""
    tokens: float
    """The tokens of healthy PCs. Each update counts by the share of the chunks that include it."""
    claims: tuple[int, ...]
    """The claims that advance the learning-rate schedule: those of all who have not failed their spot checks."""
    dialable: int
    """The number of participants that can be dialled."""
    owner_share: float
    """The largest share of the chunks that one peer owned."""
    leader_bytes: float
    """The leader's coordination traffic since the previous record."""
    busiest_bytes: float
    """The most coordination traffic that any machine sent in that time, including the DHT's."""


@dataclass
class Log:
    """All sessions, rounds and errors of one simulation."""

    links: Mapping[PeerId, HostLink]
    sessions: list[Session] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    """The errors that ended a peer's process, or one of its tasks."""
    head: int = 0
    """The highest committed round."""
    _latest_sessions: dict[PeerId, Session] = field(default_factory=dict)
    _rounds: dict[bytes, Round] = field(default_factory=dict)
    _previous: dict[bytes, bytes] = field(default_factory=dict)
    """Maps the digest of every record to that of its predecessor."""
    _head_digest: bytes = b""
    _sent_bytes: dict[PeerId, float] = field(default_factory=lambda: defaultdict(float))
    """Each machine's total coordination traffic at the time of the last record."""

    def begin(self, peer: PeerId, host: int) -> Session:
        """Start the session of a machine that has just been switched on."""
        session = Session(host, monotonic_s(), is_pc=self.links[peer].host.kind != "server")
        self._latest_sessions[peer] = session
        self.sessions.append(session)
        return session

    def add_record(self, decided: Decided, plan: ReducePlan | None, roster_s: float | None = None) -> None:
        """Log a record that a peer has saved, unless it was logged before.

        Args:
            plan: That peer's assignment of chunks to owners, or None if it has none for this round.
            roster_s: When the round's roster was closed. None stands for now.
        """
        if decided.digest in self._previous:
            return
        value = decided.value
        self._previous[decided.digest] = value.previous
        if value.round > self.head:
            self.head = value.round
            self._head_digest = decided.digest

        # For each index in the roster, the number of chunks whose mean includes that peer's update.
        counted_chunks: Counter[int] = Counter()
        for bitmap in value.contributors:
            counted_chunks.update(decided.roster.contributors(bitmap))
        self._update_sessions(decided.roster, counted_chunks)

        sent_before = self._sent_bytes
        self._sent_bytes = {peer: link.coordination_bytes for peer, link in self.links.items()}
        if counted_chunks:
            round_bytes = {peer: sent - sent_before[peer] for peer, sent in self._sent_bytes.items()}
            self._rounds[decided.digest] = self._measure_round(decided, plan, roster_s, counted_chunks, round_bytes)

    def _update_sessions(self, roster: Roster, counted_chunks: Counter[int]) -> None:
        """Note which machines are in a committed roster, and which are counted, for the first time in their session."""
        now_s = monotonic_s()
        for index, participant in enumerate(roster.participants):
            session = self._latest_sessions[participant.peer]
            if session.to_s is not None:
                continue
            if session.joined_s is None:
                session.joined_s = now_s
            is_counted = counted_chunks[index] > 0 and participant.tokens > 0 and session.tokens > 0
            if is_counted and session.counted_s is None:
                session.counted_s = now_s

    def _measure_round(
        self,
        decided: Decided,
        plan: ReducePlan | None,
        roster_s: float | None,
        counted_chunks: Counter[int],
        round_bytes: Mapping[PeerId, float],
    ) -> Round:
        """Return the figures of a round with updates. `round_bytes` is each machine's coordination traffic in it."""
        now_s = monotonic_s()
        roster = decided.roster
        chunks = len(decided.value.contributors)
        owned_chunks: Counter[int | None] = Counter()
        if plan is not None:
            owned_chunks.update(plan.owner(plan.root, chunk, frozenset()) for chunk in range(chunks))
        healthy = [index for index in counted_chunks if not self.links[roster.peers[index]].host.fault]
        failed = {peer for peer, standing in roster.standing.items() if standing is Standing.FAILED}
        claims = [
            participant.tokens
            for participant in roster.participants
            if participant.contributes and participant.tokens and participant.peer not in failed
        ]
        return Round(
            at_s=now_s,
            roster_s=roster_s or now_s,
            counted=sum(roster.peers[index] not in failed for index in counted_chunks),
            tokens=sum(roster.participants[index].tokens * counted_chunks[index] / chunks for index in healthy),
            claims=tuple(claims),
            dialable=sum(participant.dialable for participant in roster.participants),
            owner_share=max(owned_chunks.values(), default=0) / chunks,
            leader_bytes=round_bytes[roster.ballot.leader],
            busiest_bytes=max(round_bytes.values()),
        )

    @property
    def forks(self) -> int:
        """The number of records that have the same predecessor as another one."""
        return len(self._previous) - len(set(self._previous.values()))

    def rounds(self) -> list[Round]:
        """Return the rounds with updates in the longest chain, oldest first."""
        newest_first: list[Round] = []
        digest = self._head_digest
        while digest in self._previous:
            if digest in self._rounds:
                newest_first.append(self._rounds[digest])
            digest = self._previous[digest]
        return newest_first[::-1]
