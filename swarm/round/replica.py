"""Holds this peer's copy of the run: its head, the rules in force, its Paxos promises, and its inbox.

The *head* is the state after the last committed round, the *open round* is the next one, and a *successor* is a state
that the open round would lead to. The *rules* are the charter with its amendments and revocations. A *restart* is a
document with which the founders name new voters, and it begins a new *term*.

Nothing here sends a message. At most one successor of the head occupies the chunk store, because computing a new one
releases the previous one. Failed attempts and competing values therefore do not pile up.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from swarm.chain.declared_step import declared_step
from swarm.chain.position import check_opening_is_timely, newer_restart
from swarm.chain.records import Decided, Record, Value, round_of, rules_after
from swarm.chain.restarts import ballot_term, check_signers, check_voters_are_members, read_restarts
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.chain.schedule import next_step, requested_step, step_without_results, step_without_tokens
from swarm.chain.voter_set import VoterSet
from swarm.charter.log import apply_in_order
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.tasks import Signal
from swarm.net.transport import Buffer
from swarm.round.attempts.attempt_rules import AttemptRules
from swarm.round.monitoring.halting import Halting, HaltMarker
from swarm.round.timing.claims import Claims
from swarm.round.votes.acceptor import Acceptor
from swarm.storage.checkpoints import Checkpoints
from swarm.storage.head import Head, Successor, compute_successor, head_after
from swarm.storage.residual import residual_store
from swarm.storage.rulebook import Rulebook
from swarm.storage.store import Store
from swarm.storage.stored_chain import Archive, load_restarts
from swarm.storage.tokens import limit_claims
from swarm.vector.chunk_store import ChunkStore
from swarm.vector.outer import OuterStep

MAX_ATTEMPT = 2**40
"""The highest valid attempt. It is never reached, because another peer's claim raises the attempt by at most
`MAX_ATTEMPT_SKIP`, and this peer makes an attempt before it follows the next claim."""
MAX_ATTEMPT_SKIP = 2**16
"""The most attempts that a peer skips at once to follow others. Idle voters make no attempts, so they cannot follow in
small steps."""
DOUBT_S = 5.0
"""How long this peer ignores claims of later rounds after a claim that no record proved."""


@dataclass
class Inbox:
    """What other peers have reported and the round has yet to act on. `changed` fires whenever something arrives."""

    record: bytes | None = None
    """A verified record of the open round."""
    called_attempt: int = 0
    """The highest attempt at the open round that another voter is in, at most `MAX_ATTEMPT_SKIP` beyond this peer's
    own."""
    restarts: tuple[bytes, ...] = ()
    """The founders' newest restarts, which are verified but not yet in force here."""
    better_chain_peer: PeerId | None = None
    """A peer whose chain has forked from this peer's, and is the better of the two."""
    known_head: int = 0
    """The highest round that another peer claims to have committed, without having pushed its record."""
    head_claims: Claims = field(default_factory=Claims)
    """The rounds that voters claim to have committed."""
    doubted_until_s: float = 0.0
    """Until this time, claims of later rounds are ignored."""
    is_state_suspect: bool = False
    """Whether a piece of the state that a newcomer asked for turned out to be damaged."""
    changed: Signal = field(default_factory=Signal)

    def begin_round(self) -> None:
        """Forget what applied only to the round that has ended."""
        self.record = None
        self.called_attempt = 0
        self.head_claims = Claims()

    def put_record(self, record: bytes) -> None:
        """Store a verified record of the open round."""
        self.record = record
        self.changed.fire()

    def pop_record(self) -> bytes | None:
        """Remove and return the stored record, if there is one."""
        record = self.record
        self.record = None
        return record

    def raise_called_attempt(self, attempt: int) -> None:
        """Note that a voter is in `attempt`, unless a later attempt is already known."""
        if attempt > self.called_attempt:
            self.called_attempt = attempt
            self.changed.fire()

    def lower_called_attempt(self, attempt: int) -> None:
        """Go back to `attempt` if this peer was called to a later one."""
        self.called_attempt = min(self.called_attempt, attempt)

    def clear_restarts(self) -> None:
        """Forget the restarts, once they are in force."""
        self.restarts = ()

    def note_peer_ahead(self, head: int) -> None:
        """Note another peer's claim to have committed round `head`, which is the open round or a later one."""
        if monotonic_s() < self.doubted_until_s:
            return
        self.known_head = max(self.known_head, head)
        self.changed.fire()

    def forget_known_head(self) -> None:
        """Forget the claims of later rounds, once a catch-up is about to test them."""
        self.known_head = 0

    def doubt_claims(self) -> None:
        """Ignore claims of later rounds for a while, because no peer had the records to prove the last one."""
        self.doubted_until_s = monotonic_s() + DOUBT_S

    def note_better_chain(self, peer: PeerId) -> None:
        """Note a peer whose chain has forked from this one, and was verified to be the better one."""
        self.better_chain_peer = peer
        self.changed.fire()

    def pop_better_chain_peer(self) -> PeerId | None:
        """Forget and return the peer with a better chain, if there is one."""
        peer = self.better_chain_peer
        self.better_chain_peer = None
        return peer

    def suspect_state(self) -> None:
        """Ask for a check of the whole state."""
        self.is_state_suspect = True
        self.changed.fire()

    def clear_suspicion(self) -> None:
        """Note that the check of the whole state has begun."""
        self.is_state_suspect = False


@dataclass
class Replica:
    """This peer's copy of the run, which moves forward one committed round at a time."""

    rulebook: Rulebook
    store: Store
    acceptor: Acceptor
    head: Head
    halting: Halting
    checkpoints: Checkpoints
    inbox: Inbox = field(default_factory=Inbox)
    archive: Archive = field(init=False)
    attempt_rules: AttemptRules = field(init=False)
    step_cpu_s: float = 0.0
    """The processor time of the last outer step, for benchmarks. It is in no event, because equal runs differ in it."""
    _successor: Successor | None = None

    def __post_init__(self) -> None:
        self.attempt_rules = AttemptRules(self.rulebook.own_choice)
        self.archive = Archive(self.run, self.store)

    @property
    def run(self) -> Run:
        """The run under the rules in force, or during an attempt, under those that its record would put in force."""
        choice = self.attempt_rules.current
        return (self.rulebook.run if choice is None else choice.run).of_round(self.round)

    @property
    def attempt_documents(self) -> tuple[bytes, ...]:
        """The governance documents that the record of the running attempt would carry."""
        choice = self.attempt_rules.current
        return () if choice is None else choice.documents

    @property
    def residuals(self) -> ChunkStore:
        """The chunk store for the residual and for quantisation errors."""
        return residual_store(self.store.chunks, self.run.fragments)

    @property
    def round(self) -> int:
        """The number of the open round, which is the one after the head."""
        return self.head.round + 1

    @property
    def voter_set(self) -> VoterSet:
        """The voters of the open round."""
        return self.head.voter_set

    def ballot(self, attempt: int) -> wire.Ballot:
        """Return the ballot of an attempt at the open round."""
        return self.voter_set.ballot(self.run.id, self.round, attempt)

    def run_of(self, value: Value) -> Run:
        """Return the run under the rules that a value was made under. The rules in force may be newer.

        Raises:
            ProtocolError: A document in the value is invalid, or the value's rules do not follow from the head's.
        """
        return self.run.under(rules_after(self.head.rules, value)).of_round(value.round)

    def step_for(
        self, run: Run, roster: Roster, bitmaps: Sequence[bytes], *, is_rejected: bool = False
    ) -> OuterStep | None:
        """Return the outer learning rate and momentum that the open round must state, or None if they are fixed.

        `bitmaps` names the contributors to each chunk, and is empty for a round without updates.
        """
        if run.charter.has_declared_optimizer:
            makes_step = bitmaps and not is_rejected
            return declared_step(run, self.head.step_settings, roster) if makes_step else self.head.step_settings
        if not (run.is_adaptive or run.charter.has_momentum_on_request):
            return None
        if is_rejected or not bitmaps:
            return step_without_results(self.head.step_settings, is_rejected=is_rejected)
        if not roster.trainers:
            return step_without_tokens(self.head.step_settings)

        peers = max(roster.effective_peers(bitmaps))
        if run.charter.has_momentum_on_request:
            return requested_step(run, self.head.step_settings, peers, roster.share_asking_for_momentum())

        # Count tokens as the trainers' learning rate decay does, so that the momentum fades at the same pace.
        parties = roster.parties_of(roster.trainers)
        tokens = limit_claims(run.genesis.charter, roster.claimed_tokens(), parties)
        return next_step(run, self.head.step_settings, self.round, peers, tokens, parties)

    async def compute(
        self, run: Run, results: Sequence[Buffer], peers: Sequence[float], step: OuterStep | None
    ) -> Successor:
        """Compute the state that these results lead to. Its vectors last until the next call, or until the head moves.

        The arguments are those of `compute_successor`. `run` must have the rules that the results were made under,
        because the next ranges of secure sums depend on them.

        Raises:
            StateError: The disk refuses the new state.
        """
        self.release_successor()  # first, so that the new successor can reuse its slots
        successor = await compute_successor(run, self.head, results, peers, step)
        self.release_successor()  # another call may have finished during the await
        self._successor = successor
        return successor

    async def advance(self, decided: Decided, successor: Successor) -> None:
        """Make the state of a committed round the head, computing it again if it has been released.

        Raises:
            StateError: The disk refuses the new state.
        """
        if successor.results is not None and successor.is_released:
            run = self.run_of(decided.value)
            recomputed = await self.compute(run, successor.results, successor.effective_peers, successor.step_settings)
            successor = replace(successor, vectors=recomputed.vectors)
        self.move_head(head_after(self.run, self.head, successor, decided))
        self.archive.head_record = (decided.value.round, decided.record)
        self.step_cpu_s = successor.step_cpu_s

    def move_head(self, head: Head) -> None:
        """Take ownership of a new head, and release the old one together with its successor."""
        self.release_successor()
        self.head.release()
        self.head = head
        self.archive.head_record = None
        self.halting.enter_term(head.voter_set.term)
        # Records may have put the pending restart in force. If it stayed due, a run that ends here would seem to go on.
        if self.pending_term <= head.voter_set.term:
            self.inbox.clear_restarts()

    def replace_voters(self, voter_set: VoterSet) -> None:
        """Give the open round the voters that a restart names. The state stays as it is."""
        self.head = replace(self.head, voter_set=voter_set)
        self.halting.enter_term(voter_set.term)

    async def halt(self, evidence_name: str, evidence: bytes, reason: str, *, round_number: int | None = None) -> None:
        """Stop taking part in rounds at once, and save the evidence for why. Any task may call this.

        If this peer is halted already, the evidence is only saved. If its operator has ended a halt by moving evidence
        of this name away, nothing happens, so the name should include the term and the round.

        Args:
            evidence_name: A file name of letters, digits, hyphens and underscores.
            reason: What has happened and who did it, in words for the user.
            round_number: The first round that cannot be trusted. The default is the open round.
        """
        marker = HaltMarker(self.voter_set.term, self.round if round_number is None else round_number, reason)
        if self.halting.begin(evidence_name, evidence, marker):
            self.inbox.changed.fire()  # ends the running attempt
            await self.halting.save_and_report()
        elif evidence_name != self.halting.evidence_name:
            await self.store.save_evidence(evidence_name, evidence)

    @property
    def is_halted(self) -> bool:
        """Whether this peer must take no part in rounds, because it has evidence that the run has gone wrong."""
        return self.halting.evidence_name is not None

    def release_successor(self) -> None:
        """Free the last computed successor, if there is one."""
        if self._successor is not None:
            self._successor.release()
        self._successor = None

    @property
    def is_overtaken(self) -> bool:
        """Whether the open round, or its term, has ended elsewhere, or this peer has halted in it."""
        return self.inbox.record is not None or self.is_behind or self.is_restart_due or self.is_halted

    @property
    def is_behind(self) -> bool:
        """Whether another peer claims to have committed the open round, or has a better chain."""
        return self.inbox.known_head >= self.round or self.inbox.better_chain_peer is not None

    @property
    def is_restart_due(self) -> bool:
        """Whether this peer knows of a restart. It is due at once, because this chain may never reach its round."""
        return bool(self.inbox.restarts)

    @property
    def pending_term(self) -> int:
        """The term that the restarts in the inbox lead to, or 0 if there are none."""
        if not self.inbox.restarts:
            return 0
        return ballot_term(self.run, read_restarts(self.inbox.restarts, self.run))

    def note_claimed_head(self, peer: PeerId, head: int) -> None:
        """Note a peer's claim to have committed round `head`, which is the open round or a later one.

        A claim interrupts an attempt. So if the run tolerates faults, it counts only once an honest voter must have
        made it too. Until then, polling asks that peer for the record, which proves itself.
        """
        self.inbox.head_claims.note(self.voter_set, peer, min(head, wire.MAX_ROUND))
        vouched_head = int(self.inbox.head_claims.credible(self.voter_set) or 0)
        credible_head = head if self.voter_set.rule.believes({peer}) else vouched_head
        if credible_head:
            self.inbox.note_peer_ahead(credible_head)

    def receive_record(self, record: bytes) -> None:
        """Put another peer's record into the inbox. A record of a later round counts at most as a claim.

        Raises:
            ProtocolError: The record is for the open round, and is invalid.
        """
        round_number = round_of(record)
        if round_number == self.round:
            self.head.position.verify(self.run, record)
            restarts = wire.decode(record, Record).restarts
            if restarts:  # the record's value can be read only in their term
                self.receive_restarts(restarts)
            self.inbox.put_record(record)
        elif round_number > self.round and self.voter_set.rule.believes(()):  # no voter is known to claim it
            self.inbox.note_peer_ahead(round_number)

    def receive_restarts(self, documents: tuple[bytes, ...]) -> None:
        """Put the founders' restarts into the inbox, if they lead to a later term than any that this peer knows.

        Raises:
            ProtocolError: They are invalid, rely on a replaced or expired key, or rival one that this peer has taken.
        """
        known = load_restarts(self.store)
        newest = newer_restart(self.run, documents, self.voter_set.term, known)
        if newest is None or ballot_term(self.run, newest) <= self.pending_term:
            return
        check_signers(documents[-1], self.run, self.rulebook.upcoming.rules)
        with_listed, _ = apply_in_order(self.head.rules, self.rulebook.document_store.with_digests(newest.documents))
        check_voters_are_members(self.run, newest, with_listed)
        check_opening_is_timely(self.run, documents[-1], self.head.position, known)

        self.inbox.restarts = documents
        if newest.round > self.head.round:
            self.inbox.note_peer_ahead(newest.round)
        self.inbox.changed.fire()
