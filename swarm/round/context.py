"""State that the parts of a round share on one peer: its identity and network, the head, and the open round.

The fields live as long as the process, with two exceptions: when a round commits, `head` moves and `open` is replaced.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Mapping
from dataclasses import dataclass, field

from swarm import events
from swarm.chain.electorate import Electorate
from swarm.chain.position import news_of
from swarm.chain.records import Value, carried_documents, kept_rules, round_of, rules_after, value_digest
from swarm.chain.restarts import ballot_term, read_restart, read_restarts
from swarm.chain.roster import Roster, is_still_admitted, read_roster
from swarm.chain.run import Run
from swarm.charter.epochs import GENESIS_RULES
from swarm.charter.renewal import OwnPassport
from swarm.charter.restart import Restart
from swarm.clock import WallClock
from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedTransport
from swarm.net.calls import Caller
from swarm.net.transport import StreamLostError
from swarm.reduce.delivery import Rounding
from swarm.reduce.judge import Judge
from swarm.reduce.reduction import Reduction
from swarm.reduce.secure.standing import Standing
from swarm.round.acceptor import Acceptor
from swarm.round.attendance import Attendance
from swarm.round.deadlines import DeadlineBook, Phase, with_size
from swarm.round.news import FORMING, MAX_CLOCKED_STEP, MAX_STEP, News
from swarm.round.open_round import OpenRound
from swarm.round.passing import Passing
from swarm.round.seats import Seats
from swarm.round.suspects import Suspects
from swarm.round.timer import Timer
from swarm.round.told_votes import ToldVotes
from swarm.round.trainer import TrainerSide
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.permit import Permit
from swarm.storage.documents import Rulebook
from swarm.storage.head import Head, Successor
from swarm.storage.residual import residual_store
from swarm.storage.store import Store
from swarm.storage.stored_chain import Archive, load_restarts
from swarm.vector.chunk_store import ChunkStore

SHORT_CALL_S = 3.0
"""Limit for one small question to one peer."""
SLOWEST_BYTES_PER_S = 500_000.0
"""In a peer's very first round no time has been observed. Then links slower than this are not waited for, unless the
charter names the slowest one."""


@dataclass
class Context:
    """One peer's side of the rounds."""

    rulebook: Rulebook
    identity: Identity
    passport: OwnPassport
    caller: Caller
    gate: Gate
    store: Store
    acceptor: Acceptor
    head: Head
    sink: Callable[[events.AnyEvent], None]
    is_dialable: bool
    announced: Callable[[], Mapping[PeerId, wire.Announcement]]
    """The freshest verified announcement of each peer, including this one."""
    wall_clock: WallClock
    link: AuditedTransport
    seeds: tuple[PeerId, ...] = ()
    """Peers through which this one joined. It sends new rules to them as well, for newcomers that join there later."""
    is_part_time: bool = False
    is_auxiliary: bool = False
    rounding: Rounding = field(init=False)
    """An auxiliary peer's error feedback."""
    leaves_from: int | None = None
    """The open round in which this peer began to hand over its vote."""
    last_round: int | None = None
    """The round after which this peer stops."""
    timer: Timer = field(init=False)
    book: DeadlineBook = field(default_factory=DeadlineBook)
    seats: Seats = field(default_factory=Seats)
    told_votes: ToldVotes = field(default_factory=ToldVotes)
    news: News = field(default_factory=News)
    reduction: Reduction | None = None
    """This peer's reduction of the latest attempt with a roster. It serves other peers until the next one."""
    open: OpenRound = field(default_factory=OpenRound)
    others: Attendance = field(init=False)
    trainer: TrainerSide = field(default_factory=TrainerSide)
    step_cpu_s: float = 0.0
    """Processor seconds of the last outer step, for benchmarks. No event has them: equal runs differ in them."""
    archive: Archive = field(init=False)
    passing: Passing = field(init=False)
    masks: Standing = field(init=False)
    """This peer's keys and ranges for secure sums."""
    judge: Judge = field(init=False)
    """Remembers which peers' updates contradict all others, as this peer has seen it."""
    suspects: Suspects = field(init=False)
    _successor: Successor | None = None
    _background: set[asyncio.Task[None]] = field(default_factory=set[asyncio.Task[None]])

    def __post_init__(self) -> None:
        self.archive = Archive(self.run, self.store)
        self.passing = Passing(self.caller, self.sink)
        self.masks = Standing(self.store, self.archive)
        self.forget_updates()
        self.suspects = Suspects(self.run.id, lambda event: self.sink(event))
        self.others = Attendance(self)
        self.adopt_rules()
        self.timer = Timer(self.run.charter.training.round_seconds)

    @property
    def run(self) -> Run:
        """The run under the rules in force for the open round."""
        return self.rulebook.run.of_round(self.round)

    @property
    def residuals(self) -> ChunkStore:
        """Holds the losses from quantising, beside the residual."""
        return residual_store(self.store.chunks, self.run.fragments)

    @property
    def me(self) -> PeerId:
        return self.identity.peer_id

    @property
    def round(self) -> int:
        """The open round: the one after the head."""
        return self.head.round + 1

    @property
    def electorate(self) -> Electorate:
        return self.head.electorate

    @property
    def is_voter(self) -> bool:
        return self.me in self.electorate.peers

    @property
    def keeps_promises(self) -> bool:
        """Whether this peer is a Paxos acceptor. In clocked runs other peers just go to the attempt of the voters."""
        return self.is_voter or not self.run.charter.is_clocked

    @property
    def is_leaving(self) -> bool:
        return self.leaves_from is not None

    @property
    def has_news(self) -> bool:
        """Whether the open round is over elsewhere, or its term is."""
        return self.news.record is not None or self.is_behind or self.is_restart_due

    def half_here_s(self, ballot: wire.Ballot) -> float | None:
        """When half of the electorate had joined this leader: from then on it waits for the others.

        On average, half of all peers join before any given peer does. So each peer can measure this wait: it is the
        time from its own join to the last one, however early the first peer came.
        """
        electors = self.electorate.peers
        return self.seats.waiting_since_s(self.round, ballot, electors, max(1, len(electors) // 2))

    def ballot(self, attempt: int) -> wire.Ballot:
        return self.electorate.ballot(self.run.id, self.round, attempt)

    def ceiling_s(self, phase: Phase) -> float:
        return with_size(self.run, phase).ceiling_s

    def limit_s(self, phase: Phase, attempt: int) -> float:
        rule, sized = self.run.charter.deadlines, with_size(self.run, phase)
        if phase is Phase.VOTE and self.run.charter.is_clocked:
            return sized.ceiling_s  # trainers go on meanwhile, and a quick leader's usual time is too short for others
        guess_s = None
        if phase not in (Phase.JOIN, Phase.SCORE):  # the time to score a model cannot be guessed
            both_ways_s = 2 * self.run.encoded_bytes_total / SLOWEST_BYTES_PER_S
            guess_s = 5 * rule.floor_s + (sized.ceiling_s - rule.ceiling_s if rule.slowest_bps else both_ways_s)
        return self.book.limit_s(phase, attempt, sized, guess_s)

    def warn(self, text: str) -> None:
        """Shows a warning, once in a round."""
        if text not in self.open.has_warned:
            self.open.has_warned.add(text)
            self.sink(events.Note(text=text, is_warning=True))

    def seal(self, statement: wire.Frame) -> wire.Sealed:
        return wire.seal(self.identity, statement)

    def call_to(self, attempt: int) -> None:
        """Follows another peer to an attempt of the open round, at most one step at a time."""
        reached = min(attempt, self.open.attempt + (MAX_CLOCKED_STEP if self.run.charter.is_clocked else MAX_STEP))
        if reached > self.news.called_attempt:
            self.news.called_attempt = reached
            self.news.changed.fire()

    def enter_attempt(self, attempt: int) -> None:
        """Enters an attempt. This peer will lead no earlier one: guests of those are sent away to ask again."""
        self.open.attempt = attempt
        self.adopt_rules()
        self.seats.clear_before(self.round, attempt)

    def move_head(self, head: Head) -> None:
        """Takes another head over, and releases the old one with its successor."""
        self.hold_successor(None)
        self.head.release()
        self.head = head

    def hold_successor(self, successor: Successor | None) -> None:
        """Takes a successor of the head over, and releases the one before (`successors.py`)."""
        if self._successor is not None:
            self._successor.release()
        self._successor = successor

    def begin_round(self) -> None:
        """Forgets everything that belonged to earlier rounds; called when the head has moved."""
        self._end_giving()
        ended, self.open = self.open, OpenRound()
        self.others.round_took(self.open.began_s - ended.began_s)
        self.news.record = None
        self.news.called_attempt = 0
        if ended.island.is_said:
            self.sink(events.IslandEnded(round=self.head.round, updates=ended.island.updates))
        self.seats.clear_before(self.round, 0)
        self.adopt_rules()
        if self.run.charter.is_clocked:
            self._set_timer(ended)
            self.suspects.follow(self.head.round, self.electorate.origin.service)

    def forget_updates(self) -> None:
        """Forgets what this peer has kept of others' updates as an owner: founders have taken their rounds back."""
        self.rounding = Rounding(self.run.fragments, self.residuals)
        self.judge = Judge(lambda text: self.sink(events.Note(text=text)), self.me)

    def _set_timer(self, ended: OpenRound) -> None:
        last = self.archive.committed(self.head.round)
        was_seated = ended.roster is not None and ended.roster.round == self.head.round
        if not (was_seated and last is not None and last.value.is_empty):
            self.timer = Timer(self.run.charter.training.round_seconds, ended.roster_s if was_seated else None)

    def adopt_rules(self) -> None:
        """Puts the held documents in force that govern the open round. Joins made under other rules are sent back."""
        shelf, since = self.rulebook.shelf, self.head.rules.since
        if since != shelf.carried_since:
            # Documents on record are stored too: newcomers ask for documents before they can ask for records.
            shelf.carried_since = since
            if new := shelf.hold(carried_documents(self.store.load_record, since)):
                self.in_background(shelf.save(new))
            shelf.drop_outvoted(self.head.rules)
            before = self.rulebook.run.rules  # a rollback goes to an earlier epoch, and calls no end off
            if self.head.rules.last_round or (before.finish_from and self.head.rules.epoch >= before.epoch):
                self.sink(events.RunFinishing(round=since, last_round=self.head.rules.last_round))
        restarts = (read_restart(document, self.run) for document in (*self.electorate.restarts, *self.news.restarts))
        is_changed = self.rulebook.adopt(self.head.rules, self.round, max((one.epoch for one in restarts), default=0))
        self.open.outlaws = self._outlaws()
        if is_changed:
            rules = self.run.rules
            self.seats.send_home(rules.in_force, wire.DocumentsAre(shelf.held))
            self.sink(events.RulesInForce(round=self.round, epoch=rules.epoch, revocations=len(rules.revoked.entries)))

    def _outlaws(self) -> frozenset[PeerId]:
        """Peers whose passport on the last record is no longer valid and that do not announce themselves."""
        last = self.archive.committed(self.head.round)
        if last is None:
            return frozenset()
        now_s = self.wall_clock()
        refused = {seat.peer for seat in last.roster.seats if seat.expires_s <= now_s}
        if self.run.rules.in_force != GENESIS_RULES:
            joins = wire.decode(last.value.roster.payload, wire.Roster).joins
            refused |= {sealed.author for sealed in joins if not is_still_admitted(sealed, self.run)}
        return frozenset(refused - self.announced().keys())

    def _end_giving(self) -> None:
        """Ends the last reduction, but not that of a committed attempt: others still learn from its late parts."""
        if self.reduction is None:
            return
        roster = self.reduction.roster
        decided = self.archive.committed(roster.round)
        if decided is not None and decided.roster.digest == roster.digest:
            self.reduction.delivery.is_over = True
        else:
            self.end_reduction()

    def status(self) -> wire.Status:
        attempt = max(self.open.attempt, self.news.called_attempt)
        phase, due_in_s = "", None
        if self.run.charter.is_clocked:
            phase = FORMING if self.open.is_forming and self.ballot(attempt).leader == self.me else ""
            due_in_s = self.timer.left_s if self.timer.is_known else None
        return wire.Status(self.head.round, self.head.record_digest, attempt, phase, self.electorate.term, due_in_s)

    def told_status(self, peer: PeerId, status: wire.Status) -> None:
        if status.term > self.electorate.term:
            self.in_background(self._ask_restarts(peer))
        elif status.term < self.electorate.term:
            return  # that peer has yet to hear of the founders' restart
        if status.head > self.round:
            self.news.told_ahead(status.head)
        elif status.head == self.head.round and peer in self.electorate.peers - self.open.outlaws:
            self.call_to(status.attempt)
            if self.run.charter.is_clocked and status.term == self.electorate.term:
                self._told_time(peer, status)

    def _told_time(self, voter: PeerId, status: wire.Status) -> None:
        if status.due_in_s is not None:
            self.timer.told(status.due_in_s)
        if status.phase == FORMING:
            self.open.want()
        if not self.is_voter and voter == self.ballot(max(1, self.news.called_attempt)).leader:
            self.news.called_attempt = min(self.news.called_attempt, status.attempt)  # it may have started again
        self.news.changed.fire()

    def told_record(self, record: bytes) -> None:
        """Takes a record from another peer. Raises ProtocolError if it is for the open round and not valid."""
        round_number = round_of(record)
        if round_number == self.round:
            self.head.mark.verify(self.run, record)
            self.news.record = record
            self.news.changed.fire()
        elif round_number > self.round:
            self.news.told_ahead(round_number)

    def told_restarts(self, documents: tuple[bytes, ...]) -> None:
        """Takes founders' restarts.

        Raises:
            ProtocolError: they are not valid, or another restart of the same term was taken.
        """
        newest = news_of(self.run, documents, self.electorate.term, load_restarts(self.store))
        told_term = ballot_term(self.run, self._told_restart) if self.news.restarts else 0
        if newest is None or ballot_term(self.run, newest) <= told_term:
            return
        self.news.restarts = documents
        if newest.round > self.head.round:
            self.news.told_ahead(newest.round)
        self.news.changed.fire()

    @property
    def _told_restart(self) -> Restart:
        return read_restarts(self.news.restarts, self.run)

    @property
    def is_restart_due(self) -> bool:
        """Whether this peer knows of a restart from a round that it has reached, on its chain or on another.

        Where rounds go by the clock, every restart is due: this peer's chain may never reach its round.
        """
        return bool(self.news.restarts) and (self.run.charter.is_clocked or self._told_restart.round <= self.head.round)

    # --- rules --------------------------------------------------------------------------------------------------------

    @property
    def is_in_group(self) -> bool:
        """Whether this peer's group has its roster: such a group ends under the rules that it began with."""
        return self.open.is_attempting and not self.open.is_forming

    def has_seat(self, peer: PeerId) -> bool:
        """Whether a peer is in this peer's group, or was in its last group of this attempt."""
        if self.reduction is None:
            return False
        roster = self.reduction.roster
        return (roster.round, roster.ballot.attempt) == (self.round, self.open.attempt) and peer in roster.index

    @property
    def is_behind(self) -> bool:
        return self.news.known_head >= self.round or self.news.better is not None

    def run_of(self, value: Value) -> Run:
        """The run under the rules that a value was made under; the rules in force may be newer.

        Raises:
            ProtocolError: a document in the value is not valid, or its rules are not those that follow.
        """
        return self.run.under(rules_after(self.head.rules, value)).of_round(value.round)

    def value_with(self, round_number: int, digest: bytes) -> tuple[Value, Roster] | None:
        """A value, by its digest, that this peer has voted for in the open round or seen committed."""
        accepted = self.acceptor.accepted_in(round_number)
        proposed = self.open.proposed if round_number == self.round else None
        for encoded in (None if accepted is None else accepted.value, proposed):
            if encoded is None or value_digest(encoded) != digest:
                continue
            value = wire.decode(encoded, Value)
            run = self.run.under(kept_rules(self.run, self.store.load_record, value))
            return value, read_roster(value.roster, run, value.base_digest)
        kept = self.archive.committed(round_number)
        return None if kept is None or kept.digest != digest else (kept.value, kept.roster)

    def use_reduction(self, reduction: Reduction) -> None:
        """The reduction of a new attempt, after `end_reduction`."""
        self.reduction = reduction
        self.news.changed.fire()

    def end_reduction(self) -> None:
        """Ends the last attempt's reduction: it serves no peer any more, frees its memory, and teaches deadlines."""
        if self.reduction is not None:
            lesson_s = self.reduction.arrivals.lesson_s
            if lesson_s is not None:
                self.book.observe(Phase.REDUCE, lesson_s)
            self.reduction.close()
            self.reduction = None

    async def push(self, peers: Iterable[PeerId], request: wire.Frame, permit: Permit | None = None) -> None:
        """Sends a request that needs no answer to all `peers` at once. Peers that cannot be reached are passed over."""
        await asyncio.gather(*(self._push_to(peer, request, permit) for peer in peers))

    async def _push_to(self, peer: PeerId, request: wire.Frame, permit: Permit | None) -> None:
        try:
            stream = await self.caller.open(peer, request, SHORT_CALL_S, permit)
        except StreamLostError:
            return
        try:
            async with asyncio.timeout(SHORT_CALL_S):
                await stream.receive(wire.Missing, wire.MAX_REQUEST_BYTES)  # the other end just closes once it has read
        except (StreamLostError, ProtocolError, TimeoutError):
            return
        finally:
            stream.close()

    async def _ask_restarts(self, peer: PeerId) -> None:
        """Gets the restarts of a peer that is in a later term."""
        try:
            answer = await self.caller.ask(
                peer, wire.GetRestarts(), wire.RestartsAre, wire.MAX_CONTROL_BYTES, SHORT_CALL_S
            )
            if answer.documents:
                self.told_restarts(answer.documents)
        except (StreamLostError, ProtocolError):
            return  # the next peer that is in a later term is asked again

    def in_background(self, work: Coroutine[None, None, None]) -> None:
        """Runs work that no caller waits for; `close` ends it."""
        task = asyncio.create_task(work)
        self._background.add(task)
        task.add_done_callback(self._background.discard)

    def close(self) -> None:
        for task in self._background:
            task.cancel()
        self.end_reduction()
        self.hold_successor(None)
