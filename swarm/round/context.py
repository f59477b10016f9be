"""Puts the parts of a peer's rounds together, and keeps them in step when an attempt or a round begins.

Each part gets only the parts that it needs, and none knows this class. The code that drives a round has all of them.
"""

from collections.abc import Set
from contextlib import suppress
from dataclasses import dataclass, field

from swarm import events
from swarm.chain.position import carried_documents, stored_rules
from swarm.chain.records import Value, value_digest
from swarm.chain.restarts import read_restart
from swarm.chain.roster import Roster, is_still_admitted, read_roster
from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.charter.epochs import GENESIS_RULES
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.round.aggregation import Aggregator
from swarm.round.broadcast import Broadcast
from swarm.round.checks import HardwareCheck, MeanChecks
from swarm.round.deadlines import AdaptiveDeadlines, Phase, scaled_deadlines
from swarm.round.due import Attendance, due_rule
from swarm.round.followers import Followers
from swarm.round.local_peer import SHORT_CALL_S, LocalPeer
from swarm.round.quality import QualityFloor
from swarm.round.replica import AWAITING_STEPS, FORMING, MAX_STEP, Inbox, Replica
from swarm.storage.head import Head


@dataclass
class Partition:
    """The electors that answer after a failed attempt. A peer is on an island if they are no quorum.

    It then commits nothing, and its trainer may go on locally. Before the first question all electors count as present.
    """

    silent: set[PeerId] = field(default_factory=set[PeerId])
    """Electors that did not answer the last question, or that cannot be dialled and announce nothing."""
    was_reported: bool = False
    updates: int = 0
    """Times that the trainer was sent on without a result."""

    def learn(self, asked: Set[PeerId], answered: Set[PeerId]) -> None:
        self.silent |= asked
        self.silent -= answered

    def missing(self, voter_set: VoterSet) -> frozenset[PeerId]:
        """The silent electors, if the others are no quorum; empty otherwise, and where fewer may go on."""
        there = voter_set.voters - self.silent
        if voter_set.allows_minority or voter_set.has_quorum(there):
            return frozenset()
        return voter_set.voters - there


@dataclass
class OpenRound:
    """The round after the head."""

    attempt: int = 0
    """The attempt that this peer is in, or was in last; 0 before its first."""
    is_attempting: bool = False
    is_forming: bool = False
    """Whether the current attempt has no roster yet, so that a later attempt may still call this peer away."""
    call: str = ""
    """The phase that this peer states while it collects joins as a leader."""
    parted: set[PeerId] = field(default_factory=set[PeerId])
    """Leaders whose streams broke. After one more missed answer they count as dead."""
    partition: Partition = field(default_factory=Partition)
    began_s: float = field(default_factory=monotonic_s)
    roster: Roster | None = None
    """The last roster with this peer in it."""
    roster_s: float | None = None
    """When that roster came."""
    proposed: bytes | None = None
    """The last value whose results this peer has saved, with or without a vote."""
    wanted_s: float | None = None
    """Since when this peer knows that the round wants an attempt."""
    rests_until_s: float = 0.0
    """Until this time, this voter asks for no record without updates."""

    def want(self) -> None:
        if self.wanted_s is None:
            self.wanted_s = monotonic_s()

    def seated(self, roster: Roster) -> None:
        self.roster, self.roster_s = roster, monotonic_s()


class Context:
    """One peer's side of the rounds."""

    def __init__(self, peer: LocalPeer, replica: Replica) -> None:
        self.peer, self.replica = peer, replica
        self.open_round = OpenRound()
        self.deadlines = AdaptiveDeadlines()
        self.followers = Followers()
        self.attendance = Attendance(peer, replica)
        self.broadcast = Broadcast(peer, replica)
        self.aggregator = Aggregator(peer, replica, self.deadlines)
        self.means = MeanChecks(peer, replica)
        self.hardware = HardwareCheck(peer, replica, self.aggregator)
        self.quality = QualityFloor(peer, replica, self.broadcast, self.deadlines, self.followers.changed)
        self.leaves_from: int | None = None
        """The open round in which this peer began to hand over its vote."""
        self.last_round: int | None = None
        """The round after which this peer stops."""
        self.adopt_rules()
        self.due = due_rule(self.run, peer.announced, self.followers)
        self._begin_due(self.open_round)

    @property
    def me(self) -> PeerId:
        return self.peer.me

    @property
    def run(self) -> Run:
        return self.replica.run

    @property
    def round(self) -> int:
        return self.replica.round

    @property
    def head(self) -> Head:
        return self.replica.head

    @property
    def voter_set(self) -> VoterSet:
        return self.replica.voter_set

    @property
    def inbox(self) -> Inbox:
        return self.replica.inbox

    def sink(self, event: events.AnyEvent) -> None:
        self.peer.sink(event)

    def ballot(self, attempt: int) -> wire.Ballot:
        return self.replica.ballot(attempt)

    @property
    def is_voter(self) -> bool:
        return self.me in self.voter_set.peers

    @property
    def is_leaving(self) -> bool:
        return self.leaves_from is not None

    @property
    def is_in_group(self) -> bool:
        """Whether this peer's group has its roster: such a group ends under the rules that it began with."""
        return self.open_round.is_attempting and not self.open_round.is_forming

    def has_participant(self, peer: PeerId) -> bool:
        """Whether a peer is in this peer's group, or was in its last group of this attempt."""
        if self.aggregator.reduction is None:
            return False
        roster = self.aggregator.reduction.roster
        return (roster.round, roster.ballot.attempt) == (self.round, self.open_round.attempt) and peer in roster.index

    def ceiling_s(self, phase: Phase) -> float:
        return scaled_deadlines(self.run, phase).ceiling_s

    def limit_s(self, phase: Phase, attempt: int) -> float:
        return self.deadlines.of_run(self.run, phase, attempt)

    def call_to(self, attempt: int) -> None:
        """Follows another peer to an attempt of the open round, at most one step at a time."""
        reached = min(attempt, self.open_round.attempt + MAX_STEP)
        if reached > self.inbox.called_attempt:
            self.inbox.called_attempt = reached
            self.inbox.changed.fire()

    def enter_attempt(self, attempt: int) -> None:
        """Enters an attempt. This peer will lead no earlier one: guests of those are sent away to ask again."""
        self.open_round.attempt = attempt
        self.adopt_rules()
        self.followers.clear_before(self.round, attempt)

    def begin_round(self) -> None:
        """Forgets everything that belonged to earlier rounds; called when the head has moved."""
        self.aggregator.end_round()
        ended, self.open_round = self.open_round, OpenRound()
        self.peer.warned.clear()
        self.inbox.record = None
        self.inbox.called_attempt = 0
        if ended.partition.was_reported:
            self.sink(events.IslandEnded(round=self.head.round, updates=ended.partition.updates))
        self.followers.clear_before(self.round, 0)
        self.adopt_rules()
        self._begin_due(ended)
        self.means.suspects.follow(self.head.round, self.voter_set.origin.service)

    def _begin_due(self, ended: OpenRound) -> None:
        last = self.replica.archive.committed(self.head.round)
        seated_s = ended.roster_s if ended.roster is not None and ended.roster.round == self.head.round else None
        self.due.begin(self.run, self.voter_set, self.round, None if last is None else last.roster, seated_s)

    def adopt_rules(self) -> None:
        """Puts the held documents in force that govern the open round. Joins made under other rules are sent back."""
        document_store, since = self.replica.rulebook.document_store, self.head.rules.since
        if since != document_store.carried_since:
            # Documents on record are stored too: newcomers ask for documents before they can ask for records.
            document_store.carried_since = since
            if new := document_store.hold(carried_documents(self.replica.store.load_record, since)):
                self.peer.in_background(document_store.save(new))
            document_store.drop_outvoted(self.head.rules)
            before = self.replica.rulebook.run.rules  # a rollback goes to an earlier epoch, and calls no end off
            if self.head.rules.last_round or (before.finish_from and self.head.rules.epoch >= before.epoch):
                self.sink(events.RunFinishing(round=since, last_round=self.head.rules.last_round))
        restarts = (read_restart(document, self.run) for document in (*self.voter_set.restarts, *self.inbox.restarts))
        is_changed = self.replica.rulebook.adopt(
            self.head.rules, self.round, max((one.epoch for one in restarts), default=0)
        )
        self.attendance.unadmitted = self._outlaws()
        if is_changed:
            rules = self.run.rules
            self.followers.dismiss_under_other_rules(rules.in_force, wire.DocumentsAre(document_store.held))
            self.sink(events.RulesInForce(round=self.round, epoch=rules.epoch, revocations=len(rules.revoked.entries)))

    def _outlaws(self) -> frozenset[PeerId]:
        """Peers whose passport on the last record is no longer valid and that do not announce themselves."""
        last = self.replica.archive.committed(self.head.round)
        if last is None:
            return frozenset()
        now_s = self.peer.wall_clock()
        refused = {participant.peer for participant in last.roster.participants if participant.expires_s <= now_s}
        if self.run.rules.in_force != GENESIS_RULES:
            joins = wire.decode(last.value.roster.payload, wire.Roster).joins
            refused |= {sealed.author for sealed in joins if not is_still_admitted(sealed, self.run)}
        return frozenset(refused - self.peer.announced().keys())

    def status(self) -> wire.Status:
        attempt = max(self.open_round.attempt, self.inbox.called_attempt)
        phase = self.open_round.call if self.open_round.is_forming and self.ballot(attempt).leader == self.me else ""
        head = self.head
        return wire.Status(head.round, head.record_digest, attempt, phase, self.voter_set.term, self.due.stated_s)

    def receive_status(self, peer: PeerId, status: wire.Status) -> None:
        if peer in self.voter_set.witnesses:
            self.attendance.saw_witness(peer, status)
        if status.term > self.voter_set.term:
            self.peer.in_background(self._ask_restarts(peer))
        elif status.term < self.voter_set.term:
            return  # that peer has yet to hear of the founders' restart
        if status.head > self.round:
            self.inbox.note_peer_ahead(status.head)
        elif status.head == self.head.round and peer in self.voter_set.peers and peer not in self.attendance.shunned():
            self.call_to(status.attempt)
            if status.term == self.voter_set.term:
                self._told_time(peer, status)

    def _told_time(self, voter: PeerId, status: wire.Status) -> None:
        if status.due_in_s is not None:
            self.due.told(status.due_in_s)
        if status.phase == FORMING or (status.phase == AWAITING_STEPS and not self.peer.makes_steps):
            self.open_round.want()
        if not self.is_voter and voter == self.ballot(max(1, self.inbox.called_attempt)).leader:
            self.inbox.called_attempt = min(self.inbox.called_attempt, status.attempt)  # it may have started again
        self.inbox.changed.fire()

    async def _ask_restarts(self, peer: PeerId) -> None:
        """Gets the restarts of a peer that is in a later term."""
        with suppress(StreamLostError, ProtocolError):  # the next peer that is in a later term is asked again
            answer = await self.peer.caller.ask(
                peer, wire.GetRestarts(), wire.RestartsAre, wire.MAX_CONTROL_BYTES, SHORT_CALL_S
            )
            if answer.documents:
                self.replica.receive_restarts(answer.documents)

    def value_with(self, round_number: int, digest: bytes) -> tuple[Value, Roster] | None:
        """A value, by its digest, that this peer has voted for in the open round or seen committed."""
        accepted = self.replica.acceptor.accepted_in(round_number)
        proposed = self.open_round.proposed if round_number == self.round else None
        for encoded in (None if accepted is None else accepted.value, proposed):
            if encoded is None or value_digest(encoded) != digest:
                continue
            value = wire.decode(encoded, Value)
            run = self.run.under(stored_rules(self.run, self.replica.store.load_record, value))
            return value, read_roster(value.roster, run, value.base_digest)
        kept = self.replica.archive.committed(round_number)
        return None if kept is None or kept.digest != digest else (kept.value, kept.roster)

    def close(self) -> None:
        self.peer.close()
        self.aggregator.end_reduction()
        self.replica.release_successor()
