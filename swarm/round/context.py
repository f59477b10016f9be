"""Connects the components that run a peer's rounds, and keeps them in step when an attempt or a round begins.

Each component receives only the others that it needs, and none of them knows `Context`. The code that drives a round
(`round.py` and `attempts/`) reaches all of them through it, and changes their state only through their methods.

The *head* is the state after the last committed round, and the *open round* is the one after it. The *rules* are the
charter with its amendments and revocations, and their *epoch* is the number of the last amendment. A *restart* is a
document with which the founders name new voters, and it begins a new *term*.
"""

from contextlib import suppress

from swarm import events
from swarm.chain.committee import useful_contributors
from swarm.chain.joins import is_still_admitted
from swarm.chain.position import stored_rules
from swarm.chain.records import Value, value_digest
from swarm.chain.restarts import listed_documents, read_restart
from swarm.chain.roster import Roster, read_roster
from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.charter.admission import Admitted
from swarm.charter.epochs import GENESIS_RULES
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.round.attempts.attempt_rules import AttemptRules
from swarm.round.attempts.broadcast import Broadcast
from swarm.round.attempts.followers import Followers
from swarm.round.checking.checks import MeanChecks
from swarm.round.checking.evidence_exchange import EvidenceExchange
from swarm.round.checking.verification import Verifier
from swarm.round.local_peer import SHORT_CALL_S, LocalPeer
from swarm.round.monitoring.fork_watch import ForkWatch
from swarm.round.monitoring.halting import HALTED
from swarm.round.monitoring.hardware import HardwareCheck
from swarm.round.monitoring.log_sharing import sign_log_head
from swarm.round.open_round import Call, OpenRound, RoundPhase
from swarm.round.outcome import AttemptError
from swarm.round.replica import MAX_ATTEMPT, MAX_ATTEMPT_SKIP, Inbox, Replica
from swarm.round.schemes.aggregation import Aggregator
from swarm.round.timing.attendance import Attendance
from swarm.round.timing.deadlines import AdaptiveDeadlines, Phase, scaled_deadlines
from swarm.round.timing.due import due_rule
from swarm.round.votes.quality import QualityFloor
from swarm.storage.head import Head
from swarm.storage.rulebook import RoundRules


class Context:
    """All the state and components with which one peer takes part in rounds."""

    def __init__(self, peer: LocalPeer, replica: Replica) -> None:
        self.peer = peer
        self.replica = replica
        self.open_round = OpenRound()
        self.deadlines = AdaptiveDeadlines()
        self.followers = Followers()
        self.attendance = Attendance(peer, replica)
        self.broadcast = Broadcast(peer, replica)
        self.forks = ForkWatch(peer, replica)
        self.aggregator = Aggregator(peer, replica, self.deadlines)
        self.means = MeanChecks(peer, replica)
        self.verifier = Verifier(peer, replica, self.aggregator, self.means.suspects)
        self.evidence_exchange = EvidenceExchange(peer, replica, self.verifier.convictions)
        self.hardware = HardwareCheck(peer, replica, self.aggregator)
        self.quality = QualityFloor(peer, replica, self.broadcast, self.deadlines, self.followers.changed)
        self.leaves_from: int | None = None
        """The round in which this peer began to hand over its vote, if it is leaving."""
        self.last_round: int | None = None
        """The round after which this peer stops, if it has such a limit."""
        self._rules_in_force = GENESIS_RULES
        """The rules that this peer has last reported."""
        self._on_record = self.run.genesis.rules
        """The rules on record that this peer has last acted on."""

        self.adopt_rules()
        self.due = due_rule(self.run, peer.announced, self.followers)
        self._begin_due_rule(self.open_round)

    @property
    def me(self) -> PeerId:
        return self.peer.me

    @property
    def run(self) -> Run:
        return self.replica.run

    @property
    def round(self) -> int:
        """The number of the open round."""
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

    @property
    def is_voter(self) -> bool:
        return self.me in self.voter_set.peers

    @property
    def is_leaving(self) -> bool:
        return self.leaves_from is not None

    @property
    def is_in_group(self) -> bool:
        """Whether this peer's attempt has its roster. Such an attempt ends under the rules that it began with."""
        return self.open_round.phase is RoundPhase.IN_GROUP

    def sink(self, event: events.AnyEvent) -> None:
        """Report an event."""
        self.peer.sink(event)

    def ballot(self, attempt: int) -> wire.Ballot:
        """Return the ballot of an attempt at the open round, which names its leader."""
        return self.replica.ballot(attempt)

    def has_participant(self, peer: PeerId) -> bool:
        """Return whether `peer` is in the roster of this peer's current attempt."""
        if self.aggregator.reduction is None:
            return False
        roster = self.aggregator.reduction.roster
        is_current = roster.round == self.round and roster.ballot.attempt == self.open_round.attempt
        return is_current and peer in roster.index

    def ceiling_s(self, phase: Phase) -> float:
        """Return the longest deadline that a phase can have in this run."""
        return scaled_deadlines(self.run, phase).ceiling_s

    def limit_s(self, phase: Phase, attempt: int) -> float:
        """Return the deadline of a phase in an attempt."""
        return self.deadlines.limit_for_run(self.run, phase, attempt)

    def stop_after(self, last_round: int | None) -> None:
        """Set the round after which this peer stops. With None, it has no limit of its own."""
        self.last_round = last_round

    def begin_leaving(self) -> None:
        """Announce in this peer's next joins that it leaves the run."""
        self.leaves_from = self.round

    def cancel_leaving(self) -> None:
        """Stop announcing that this peer leaves."""
        self.leaves_from = None

    def call_to(self, attempt: int) -> None:
        """Follow another peer to a later attempt at the open round, by at most `MAX_ATTEMPT_SKIP` attempts at once."""
        self.inbox.raise_called_attempt(min(attempt, self.open_round.attempt + MAX_ATTEMPT_SKIP))

    @property
    def latest_attempt(self) -> int:
        """The attempt that this peer is in, or a later one that it is about to follow other voters to."""
        return max(1, self.open_round.attempt, self.inbox.called_attempt)

    def note_claimed_attempt(self, voter: PeerId, attempt: int) -> None:
        """Note that a voter claims to be in an attempt, and follow it as far as an honest voter must have got."""
        claims = self.open_round.attempt_claims
        claims.note(self.voter_set, voter, max(0, min(attempt, MAX_ATTEMPT)))
        credible_attempt = claims.credible(self.voter_set)
        if credible_attempt is not None:
            self.call_to(min(attempt, int(credible_attempt)))

    def may_leave(self, attempt: int) -> bool:
        """Return whether this peer may move on from an attempt that has failed for it."""
        arrived = {self.me, *self.open_round.attempt_claims.claimants(attempt)}
        return self.voter_set.rule.may_leave(attempt, arrived)

    def status_request(self) -> wire.GetStatus:
        """Return this peer's request for another's status, which states its own attempt if the voters must know it."""
        if not (self.voter_set.faults and self.is_voter):
            return wire.GetStatus()
        return wire.GetStatus(self.round, self.voter_set.term, self.latest_attempt)

    def enter_attempt(self, attempt: int) -> None:
        """Move to an attempt, and dismiss the followers of earlier ones, which this peer will no longer lead."""
        is_new = attempt != self.open_round.attempt
        self.open_round.set_attempt(attempt)
        self.followers.clear_before(self.round, attempt)
        self.adopt_rules()
        if is_new:
            self._offer_own_choice()

    def begin_attempt(self, ballot: wire.Ballot) -> None:
        """Start the attempt that this peer has entered, under the rules that its record would put in force."""
        attempt_rules = self.replica.attempt_rules
        attempt_rules.current = attempt_rules.for_ballot(ballot)
        self.open_round.begin_attempt()

    def has_other_documents(self, ballot: wire.Ballot) -> bool:
        """Return whether the documents for an attempt have changed since this peer began it."""
        return self.replica.attempt_rules.for_ballot(ballot).rules_id != self.run.rules.in_force

    def leave_attempt(self) -> None:
        """Return to the rules in force, since an attempt's documents count only once its record is committed."""
        self.replica.attempt_rules.current = None

    def begin_round(self) -> None:
        """Open the next round after the head has moved, and forget everything that belonged to earlier rounds."""
        self.aggregator.end_round()
        ended = self.open_round
        self._end_backoff_of_counted_peers()
        self.open_round = OpenRound(undelivered=self.means.backoff.sitting_out(self.round))
        self.peer.forget_warnings()
        self.inbox.begin_round()
        self.verifier.begin_round()
        if ended.partition.was_reported:
            self.sink(events.IslandEnded(round=self.head.round, updates=ended.partition.updates))

        self.followers.clear_before(self.round, 0)
        self.replica.attempt_rules = AttemptRules(self.replica.attempt_rules.offered)
        self._update_rulebook()
        self._offer_own_choice()
        self._begin_due_rule(ended)
        self.means.suspects.follow(self.head.round, self.voter_set.origin.service)
        self.means.suspects.set_voters(self.voter_set)

    def _end_backoff_of_counted_peers(self) -> None:
        """Let the peers whose updates the last record has counted take part again, because they evidently work."""
        last = self.replica.archive.committed(self.head.round)
        if last is not None and not last.value.keeps_base:
            self.means.backoff.note_counted(self.head.round, useful_contributors(last.roster, last.value.contributors))

    def _begin_due_rule(self, ended: OpenRound) -> None:
        """Tell the due rule about the last committed roster, and when this peer received it."""
        last = self.replica.archive.committed(self.head.round)
        last_roster = None if last is None else last.roster
        was_in_roster = ended.roster is not None and ended.roster.round == self.head.round
        roster_s = ended.roster_s if was_in_roster else None
        self.due.begin(self.run, self.voter_set, self.round, last_roster, roster_s)

    def adopt_rules(self) -> None:
        """Act on new governance documents. If peers have joined an attempt, they may have to join it again."""
        self._update_rulebook()
        rulebook = self.replica.rulebook
        attempt_rules = self.replica.attempt_rules
        if rulebook.own_choice == attempt_rules.offered:
            return
        has_joins = self.open_round.is_attempting or self.followers.are_waiting
        # Older peers apply every document at once, so a run without the log has to keep up with them.
        if not (has_joins and rulebook.has_log) or attempt_rules.may_interrupt():
            self._offer_own_choice()

    def _offer_own_choice(self) -> None:
        """Make the due documents those of this peer's attempts, and dismiss followers that have joined under others."""
        choice = self.replica.rulebook.own_choice
        self.replica.attempt_rules.offered = choice
        self.followers.dismiss_under_other_rules(choice.rules_id, self.documents_for_followers())

    def documents_for_followers(self) -> wire.DocumentsAre:
        """Return the answer to a join that names other rules than those of this peer's attempts."""
        rulebook = self.replica.rulebook
        if rulebook.has_log:
            return wire.DocumentsAre(self.replica.attempt_rules.offered.documents)
        return wire.DocumentsAre(rulebook.document_store.held)

    def _update_rulebook(self) -> None:
        """Bring the log and the rules up to date with the head and the requests, and report what has changed."""
        rulebook = self.replica.rulebook
        on_record = self.head.rules
        rulebook.document_store.follow_records(self.replica.store.load_record, on_record)
        if on_record != self._on_record:
            self._on_record = on_record
            self._act_on_recorded_documents()

        restarts = (*self.voter_set.restarts, *self.inbox.restarts)
        min_epoch = max((read_restart(restart, self.run).epoch for restart in restarts), default=0)
        rulebook.update(RoundRules(on_record, self.round, min_epoch, listed_documents(self.run, self.voter_set)))
        self.attendance.set_unadmitted(self._find_unadmitted())

        rules = rulebook.run.rules
        if rules.in_force != self._rules_in_force:
            self._rules_in_force = rules.in_force
            is_from_head = 0 < on_record.since == self.head.round
            first_round = self.head.round if is_from_head else self.round
            self.sink(events.RulesInForce(round=first_round, epoch=rules.epoch, revocations=len(rules.revoked.entries)))

    def _act_on_recorded_documents(self) -> None:
        """Vouch for the log that the records have extended, save it, and report a new final round."""
        documents = self.replica.rulebook.document_store
        rules = self.head.rules
        previous_rules = self.replica.rulebook.run.rules
        if documents.log.rules.in_force == rules.in_force:
            sign_log_head(self.peer, documents)
        self.peer.in_background(documents.save())

        # A rollback returns to an earlier epoch, which does not count as calling off a finish.
        is_called_off = previous_rules.finish_from and not rules.last_round and rules.epoch >= previous_rules.epoch
        has_finished_earlier = 0 < previous_rules.last_round == rules.last_round < rules.since
        if (rules.last_round or is_called_off) and not has_finished_earlier:
            self.sink(events.RunFinishing(round=rules.since, last_round=rules.last_round))

    def check_admitted(self, roster: Roster) -> None:
        """Raise `AttemptError` if a request bans one of the participants, because that must get no more data."""
        choice = self.replica.attempt_rules.current
        rules = self.run.rules if choice is None else self.replica.rulebook.rules_with_requests(choice)
        if rules.in_force == self.run.rules.in_force:
            return
        for entry in roster.participants:
            if entry.passport is None:
                # Only a volunteer's entry can be compact, and a volunteer signs its own passport.
                is_admitted = not (rules.revoked.has_key(entry.peer) or rules.revoked.has_peer(entry.peer, entry.peer))
            else:
                is_admitted = isinstance(rules.admit(entry.passport, entry.peer, entry.valid_from_s), Admitted)
            if not is_admitted:
                raise AttemptError(f"a roster with {entry.peer}, which a new document shuts out")

    def _find_unadmitted(self) -> frozenset[PeerId]:
        """Return the peers whose passport in the last record is no longer valid, unless they announce themselves."""
        last = self.replica.archive.committed(self.head.round)
        if last is None:
            return frozenset()

        now_s = self.peer.wall_clock()
        invalid = {participant.peer for participant in last.roster.participants if participant.expires_s <= now_s}
        upcoming = self.replica.rulebook.upcoming
        if upcoming.rules.in_force != GENESIS_RULES:
            joins = wire.decode(last.value.roster.payload, wire.Roster).joins
            invalid |= {join.author for join in joins if not is_still_admitted(join, upcoming)}
        return frozenset(invalid - self.peer.announced().keys())

    def status(self) -> wire.Status:
        """Return this peer's answer to `GetStatus`."""
        if self.replica.is_halted:
            return wire.Status(self.head.round, self.head.record_digest, 0, HALTED, self.voter_set.term)
        attempt = max(self.open_round.attempt, self.inbox.called_attempt)
        is_collecting_joins = self.open_round.is_forming and self.ballot(attempt).leader == self.me
        call = self.open_round.call if is_collecting_joins else Call.NOBODY
        head = self.head
        term = self.voter_set.term
        promised = None if self.open_round.attempt else self.replica.acceptor.promised_in(self.round)
        promised_attempt = 0 if promised is None or promised.term != term else promised.attempt
        return wire.Status(
            head.round, head.record_digest, attempt, call.value, term, self.due.reported_left_s, promised_attempt
        )

    def receive_status(self, peer: PeerId, status: wire.Status) -> None:
        """Learn from another peer's status about forks, and about later terms, rounds and attempts."""
        self.forks.compare_status(peer, status)

        if status.term > self.voter_set.term:
            self.peer.in_background(self._ask_restarts(peer))
        elif status.term < self.voter_set.term:
            return  # that peer has yet to hear of the founders' restart

        if status.head > self.round:
            self.replica.note_claimed_head(peer, status.head)
            return

        # Only a voter in the same round may call this peer to another attempt.
        if status.head != self.head.round or peer in self.attendance.unadmitted:
            return
        is_same_term = status.term == self.voter_set.term
        if is_same_term or self.voter_set.rule.believes({peer}):
            self.note_claimed_attempt(peer, status.attempt)
        if is_same_term and peer in self.voter_set.peers:
            self._follow_schedule(peer, status)

    def _follow_schedule(self, voter: PeerId, status: wire.Status) -> None:
        """Learn from a voter's status when the round is due, and whether its leader is calling for joins."""
        if status.due_in_s is not None:
            self._note_claimed_time_left(voter, status.due_in_s)

        calls_non_trainers = status.phase == Call.NON_TRAINERS.value
        is_called = status.phase == Call.EVERYBODY.value or (calls_non_trainers and not self.peer.makes_steps)
        may_call = self.voter_set.rule.believes({voter}) or voter == self.ballot(self.latest_attempt).leader
        if is_called and may_call:
            self.open_round.want_attempt()

        # A peer without a vote also follows its leader to an earlier attempt, because that leader may have restarted.
        if not self.is_voter and voter == self.ballot(max(1, self.inbox.called_attempt)).leader:
            self.inbox.lower_called_attempt(status.attempt)
        self.inbox.changed.fire()

    def _note_claimed_time_left(self, voter: PeerId, left_s: float) -> None:
        """Follow a voter's claim of when the round is due, unless only faulty ones may claim so early a time."""
        claims = self.open_round.due_claims
        claim = -(monotonic_s() + left_s)
        claims.note(self.voter_set, voter, claim)
        if self.voter_set.rule.believes(claims.claimants(claim)):
            self.due.receive_time_left(left_s)

    async def _ask_restarts(self, peer: PeerId) -> None:
        """Fetch the founders' restarts from a peer that is in a later term."""
        with suppress(StreamLostError, ProtocolError):  # the next peer that is in a later term is asked again
            answer = await self.peer.caller.ask(
                peer, wire.GetRestarts(), wire.RestartsAre, wire.MAX_CONTROL_BYTES, SHORT_CALL_S
            )
            if answer.documents:
                self.replica.receive_restarts(answer.documents)

    def value_with(self, round_number: int, digest: bytes) -> tuple[Value, Roster] | None:
        """Return the value with this digest and its roster, if this peer has voted for it, saved it or committed it."""
        accepted = self.replica.acceptor.accepted_in(round_number)
        voted = None if accepted is None else accepted.value
        proposed = self.open_round.saved_values.get(digest) if round_number == self.round else None
        for encoded in (voted, proposed):
            if encoded is None or value_digest(encoded) != digest:
                continue
            value = wire.decode(encoded, Value)
            run = self.run.under(stored_rules(self.run, self.replica.store.load_record, value))
            return value, read_roster(value.roster, run, value.base_digest)

        decided = self.replica.archive.committed(round_number)
        if decided is None or decided.digest != digest:
            return None
        return decided.value, decided.roster

    def close(self) -> None:
        """Cancel background work, and free the memory of the open round."""
        self.peer.close()
        self.verifier.close()
        self.aggregator.end_reduction()
        self.replica.release_successor()
