"""This peer's copy of the run: its head, the rules in force, its promises, and what others say has happened since.

It sends nothing. At most one successor of the head takes room in the chunk store: a new one releases the one before, so
that failed attempts and competing values do not pile up.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from swarm.chain.position import newer_restart
from swarm.chain.records import Decided, Record, Value, round_of, rules_after
from swarm.chain.restarts import ballot_term, read_restarts
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.chain.schedule import next_step, step_without_results
from swarm.chain.voter_set import VoterSet
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.tasks import Signal
from swarm.net.transport import Buffer
from swarm.round.acceptor import Acceptor
from swarm.storage.documents import Rulebook
from swarm.storage.head import Head, Successor, foresee, head_after
from swarm.storage.residual import residual_store
from swarm.storage.store import Store
from swarm.storage.stored_chain import Archive, load_restarts
from swarm.storage.tokens import limited
from swarm.vector.chunk_store import ChunkStore
from swarm.vector.outer import OuterStep

MAX_ATTEMPT = 2**40
"""Never reached: no claim raises an attempt by more than a step, and each such step takes an attempt."""
MAX_STEP = 2**16
"""Attempts by which a peer follows others at once. Idle voters make no attempts, so they cannot follow in small
steps."""
FORMING, AWAITING_STEPS = "forming", "awaiting_steps"
"""Phases in the status of a leader that collects joins. In the second, trainers finish their steps before they come."""
DOUBT_S = 5.0
"""How long this peer ignores claims of later rounds after one that no record proved."""


@dataclass
class Inbox:
    """News from other peers; `changed` fires on each."""

    record: bytes | None = None
    called_attempt: int = 0
    """Highest attempt of the open round that another elector is in, at most `MAX_STEP` beyond this peer's own."""
    restarts: tuple[bytes, ...] = ()
    """The newest founders' restarts, verified and not yet in force here."""
    better_chain_peer: PeerId | None = None
    """A peer whose chain parted from this peer's and is the better one."""
    known_head: int = 0
    """Highest round that another peer says is committed and whose record was not pushed here."""
    doubted_until_s: float = 0.0
    """Until this time, claims of later rounds are ignored."""
    is_state_suspect: bool = False
    """Whether a newcomer has asked for a piece of the state that was damaged."""
    changed: Signal = field(default_factory=Signal)

    def note_peer_ahead(self, head: int) -> None:
        """Another peer says it has committed round `head`, the open one here or a later one."""
        if monotonic_s() < self.doubted_until_s:
            return
        self.known_head = max(self.known_head, head)
        self.changed.fire()

    def note_better_chain(self, peer: PeerId) -> None:
        """Notes a peer whose chain parted from this one, and was verified as the better one."""
        self.better_chain_peer = peer
        self.changed.fire()

    def suspect_state(self) -> None:
        self.is_state_suspect = True
        self.changed.fire()

    def doubt_claims(self) -> None:
        """Ignores claims for a while, since no peer had the records of a round that was said to be committed."""
        self.doubted_until_s = monotonic_s() + DOUBT_S


@dataclass
class Replica:
    rulebook: Rulebook
    store: Store
    acceptor: Acceptor
    head: Head
    inbox: Inbox = field(default_factory=Inbox)
    archive: Archive = field(init=False)
    step_cpu_s: float = 0.0
    """Processor seconds of the last outer step, for benchmarks. No event has them: equal runs differ in them."""
    _successor: Successor | None = None

    def __post_init__(self) -> None:
        self.archive = Archive(self.run, self.store)

    @property
    def run(self) -> Run:
        """The run under the rules in force for the open round."""
        return self.rulebook.run.of_round(self.round)

    @property
    def residuals(self) -> ChunkStore:
        """Holds the losses from quantising, beside the residual."""
        return residual_store(self.store.chunks, self.run.fragments)

    @property
    def round(self) -> int:
        """The open round: the one after the head."""
        return self.head.round + 1

    @property
    def voter_set(self) -> VoterSet:
        return self.head.voter_set

    def ballot(self, attempt: int) -> wire.Ballot:
        return self.voter_set.ballot(self.run.id, self.round, attempt)

    def run_of(self, value: Value) -> Run:
        """The run under the rules that a value was made under; the rules in force may be newer.

        Raises:
            ProtocolError: a document in the value is not valid, or its rules are not those that follow.
        """
        return self.run.under(rules_after(self.head.rules, value)).of_round(value.round)

    def step_for(
        self, run: Run, roster: Roster, bitmaps: Sequence[bytes], *, is_rejected: bool = False
    ) -> OuterStep | None:
        """The `Value.step` of the open round, under the rules of `run`, with these contributors to its chunks."""
        if not run.is_adaptive:
            return None
        if is_rejected or not bitmaps:
            return step_without_results(self.head.step, is_rejected=is_rejected)
        # Counted like the tokens of the trainers' decay, so that the fade keeps pace with it.
        tokens = limited(
            run.genesis.charter,
            [
                participant.tokens
                for participant in roster.participants
                if participant.contributes and participant.tokens
            ],
        )
        return next_step(run, self.head.step, self.round, max(roster.effective_peers(bitmaps)), tokens)

    async def compute(self, results: Sequence[Buffer], peers: Sequence[float], step: OuterStep | None) -> Successor:
        """The successor that these results lead to. Its vectors last until the next call, or until the head moves.

        Raises:
            StateError: the disk refuses the next state.
        """
        self.release_successor()  # first, so that the new one gets its slots
        successor = await foresee(self.run, self.head, results, peers, step)
        self.release_successor()
        self._successor = successor
        return successor

    async def advance(self, decided: Decided, successor: Successor) -> None:
        """Makes a committed round's successor the head. A released one is computed again. Raises StateError."""
        if successor.results is not None and successor.is_released:
            again = await self.compute(successor.results, successor.peers, successor.step)
            successor = replace(successor, vectors=again.vectors)
        self.move_head(head_after(self.run, self.head, successor, decided))
        self.step_cpu_s = successor.step_cpu_s

    def move_head(self, head: Head) -> None:
        """Takes another head over, and releases the old one with its successor."""
        self.release_successor()
        self.head.release()
        self.head = head

    def release_successor(self) -> None:
        if self._successor is not None:
            self._successor.release()
        self._successor = None

    @property
    def is_overtaken(self) -> bool:
        """Whether the open round is over elsewhere, or its term is."""
        return self.inbox.record is not None or self.is_behind or self.is_restart_due

    @property
    def is_behind(self) -> bool:
        return self.inbox.known_head >= self.round or self.inbox.better_chain_peer is not None

    @property
    def is_restart_due(self) -> bool:
        """Whether this peer knows of a restart. It is due at once, since this chain may never reach its round."""
        return bool(self.inbox.restarts)

    def receive_record(self, record: bytes) -> None:
        """Takes a record from another peer. Raises ProtocolError if it is for the open round and not valid."""
        round_number = round_of(record)
        if round_number == self.round:
            self.head.mark.verify(self.run, record)
            if restarts := wire.decode(record, Record).restarts:  # its value can be read only in their term
                self.receive_restarts(restarts)
            self.inbox.record = record
            self.inbox.changed.fire()
        elif round_number > self.round:
            self.inbox.note_peer_ahead(round_number)

    def receive_restarts(self, documents: tuple[bytes, ...]) -> None:
        """Takes founders' restarts.

        Raises:
            ProtocolError: they are not valid, or another restart of the same term was taken.
        """
        newest = newer_restart(self.run, documents, self.voter_set.term, load_restarts(self.store))
        told_term = ballot_term(self.run, read_restarts(self.inbox.restarts, self.run)) if self.inbox.restarts else 0
        if newest is None or ballot_term(self.run, newest) <= told_term:
            return
        self.inbox.restarts = documents
        if newest.round > self.head.round:
            self.inbox.note_peer_ahead(newest.round)
        self.inbox.changed.fire()
