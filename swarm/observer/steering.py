"""Delivers amendments and revocations to a run from outside, and waits for the record that puts them in force.

This is the network side of commands such as `tapestry run set` and `run ban`. An *amendment* changes the charter and
begins the next *epoch*, a numbered version of the rules. A *revocation* bans a key. Both are called *documents*, and
take effect once a round's commit record carries them.

Two commands conflict if they amend the same epoch. Every command hands its documents to the same voter first, so the
later one usually notices the conflict there and stops.
"""

import asyncio
from bisect import bisect_left
from collections.abc import Callable, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import islice

from swarm.chain.held_out import Curve, curve_at
from swarm.chain.position import ChainPosition, walk_stored_chain
from swarm.chain.restarts import next_term
from swarm.chain.voter_set import sample_peers
from swarm.charter import epochs
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted
from swarm.charter.amendment import SignedAmendment
from swarm.charter.epochs import Rules
from swarm.charter.key_advice import replaced_key_advice
from swarm.charter.key_change import SignedKeyChange
from swarm.charter.log import apply_in_order, is_applied
from swarm.charter.manifest import Member
from swarm.charter.passport import SignedPassport
from swarm.clock import monotonic_s
from swarm.errors import CharterError, NetworkError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.observer.entrance import Entrance
from swarm.observer.older_nodes import check_older_nodes
from swarm.observer.recovery import Recovery, RecoveryPlan
from swarm.observer.visitor_chain import BOOTSTRAP, VisitorChain
from swarm.round.monitoring.halting import HALTED
from swarm.round.timing.due import poll_interval_s
from swarm.round.timing.handover import handover_limit_s
from swarm.storage.documents import DocumentStore
from swarm.storage.name_registry import NameVerifier
from swarm.storage.stored_chain import Archive
from swarm.storage.tokens import TokensOnRecord
from swarm.versioning import serialization

RECENT_RECORDS = 300
"""How many records are searched for peers that are offline now. This covers about a day of a large run."""
_MAX_ASKED = 8
_MAX_VOTERS = 64
_FIXED_SALT = ""
"""The salt for `sample_peers`. It is constant, so that every command picks the same sample."""
_UNTIMED_ROUND_S = 600.0
"""How long to wait for a round whose length the charter does not state."""
_PLAN_ATTEMPTS = 3
"""How often a restart is planned, since banned voters may commit a record at that very moment."""


class ConflictError(CharterError):
    """Another amendment has taken this one's epoch."""

    def __init__(self, epoch: int, winner: str) -> None:
        super().__init__(
            f"another amendment has won epoch {epoch} ({winner}), and this one has no effect: "
            "if you still want it, type the first command again"
        )


@dataclass(frozen=True)
class NoQuorum:
    """The documents exclude so many voters that the rest cannot commit them.

    The founders must then appoint new voters by signing a *restart*. See `Steering.plan_restart`.
    """

    excluded: tuple[PeerId, ...]


class Steering:
    """A command's session with a run whose rules it changes.

    Call `refresh` first. Then write documents that follow on from `rules`, `deliver` them, and `wait_until_committed`.
    """

    def __init__(self, entrance: Entrance, report: Callable[[str], None]) -> None:
        """Prepare the visit. `report` receives the current activity, for a progress display."""
        self._entrance = entrance
        self._genesis = entrance.run.genesis
        self._announced = entrance.announcements
        self._report = report
        self._chain = VisitorChain(self._genesis, entrance.caller, self._report_chain_progress, entrance.records)
        self._document_store = DocumentStore(self._genesis.rules)
        self._delivered: tuple[bytes, ...] = ()
        """The documents that a peer has accepted from this command. It is empty before `deliver`."""
        self._has_reached_peer = False
        """Whether they have gone to more than plain bootstrap nodes, which pass no documents on."""

    @property
    def end(self) -> ChainPosition:
        """The position after the newest verified record."""
        return self._chain.end

    @property
    def rules(self) -> Rules:
        """The rules as they will be once all documents that the peers hold are committed."""
        return self._document_store.newest_after(self.end.rules)

    @property
    def awaits_amendment(self) -> bool:
        """Whether an amendment is waiting for a later round. No newer one can take effect before it."""
        next_rules, _ = self._document_store.upcoming(self.end.rules, self.end.round + 1)
        return next_rules.epoch < self.rules.epoch

    @property
    def next_term(self) -> int:
        """The term that the next restart must have. Terms number the restarts, and the highest one wins."""
        return next_term(self._genesis, self._chain.voters.term)

    @property
    def term(self) -> int:
        """The term of the next round, which a restart may have begun."""
        return self._chain.voters.term

    def record(self, round_number: int) -> bytes | None:
        """Return a verified record, or None for a round after `end`."""
        return self._chain.record(round_number) if round_number <= self.end.round else None

    async def refresh(self) -> None:
        """Find the newest record, and the documents that are not committed yet. Raises NetworkError if none answers."""
        await self._update_chain()
        if not self._chain.source_peers:
            raise NetworkError("no node of the run answers this key's visit: try again, or give another invite")
        await self._update_chain()  # now that the last record has named the voters, ask those too
        self._document_store = await self._entrance.read_documents(self._chain, self._delivery_order()[:_MAX_ASKED])

    async def finished_round(self) -> int:
        """Return the round with which the run has finished, or 0 if it has not."""
        rules = self.end.rules
        if 0 < rules.last_round <= self.end.round:
            # Later records only carry the members' decisions, unless one has an amendment, which has moved the end.
            since_end = range(rules.last_round, self.end.round + 1)
            index = bisect_left(since_end, rules.epoch, key=lambda number: self._chain.position(number).rules.epoch)
            return since_end[index]
        finish = await self._entrance.reported_finish() if self._chain.has_only_bootstrap_nodes else None
        # A later term means that a rollback has resumed the run.
        return 0 if finish is None or finish.term < self.term else finish.round

    def can_record_after_finish(self) -> bool:
        """Return whether enough voters of a finished run have stayed to record the delivered documents."""
        # Only an answer counts, because the announcements of those that have exited remain for a while.
        gone = self._chain.voters.voters.difference(self._chain.source_peers)
        return self.end.rules.has_log and self._can_commit_without(gone | self._excluded_by(self.rules))

    async def peers(self) -> dict[PeerId, str]:
        """Return the peers that are online or appear in a recent record, each with its member's name."""
        self._report("reading the recent records")
        first = self._chain.position(max(0, self.end.round - RECENT_RECORDS))
        members: dict[PeerId, str] = {}
        for _, decided in walk_stored_chain(self._genesis, self._chain.record, first):
            for participant in decided.roster.participants:
                members[participant.peer] = participant.member
        return members | {peer: self._entrance.member_of(peer) for peer in self._announced}

    def passports_of(self, member: str) -> dict[PeerId, SignedPassport]:
        """Return the newest passport of each peer of a member that is online or appears in a recent record."""
        self._report("reading the recent records")
        first = self._chain.position(max(0, self.end.round - RECENT_RECORDS))
        shown = {signed.payload.peer_id: signed for signed in self.end.voter_set.passports}
        for _, decided in walk_stored_chain(self._genesis, self._chain.record, first):
            shown |= {entry.peer: entry.passport for entry in decided.roster.participants if entry.passport}
        shown |= {peer: passports.decode(entry.passport) for peer, entry in self._announced.items()}
        return {peer: signed for peer, signed in shown.items() if signed.payload.member == member}

    def first_peers_of(self, member: Member) -> set[PeerId]:
        """Return the peers with which a member began: those in the charter, or else those in its first roster."""
        founding_members = self._genesis.charter.members
        named = {peer for peer, name in self._genesis.genesis_members.items() if name == member.name}
        if named and any(entry.key == member.key for entry in founding_members):
            return named

        def is_member_after(round_number: int) -> bool:
            return self._chain.position(round_number).rules.history_from(member.key) is not None

        admitted_in = bisect_left(range(self.end.round + 1), True, key=is_member_after)
        start = self._chain.position(max(0, admitted_in - 1))
        for _, decided in islice(walk_stored_chain(self._genesis, self._chain.record, start), RECENT_RECORDS):
            peers = {entry.peer for entry in decided.roster.participants if entry.member == member.name}
            if peers:
                return peers
        return set()

    async def rules_at(self, peer: PeerId) -> Rules:
        """Return the rules that follow from the records and from the documents which one peer holds."""
        documents = await self._entrance.read_documents(self._chain, [peer])
        return documents.newest_after(self.end.rules)

    async def names(self) -> tuple[dict[PeerId, str], bool]:
        """Return the peers' names on the run's page, and whether all nodes that keep these names have answered."""
        profiles, are_complete = await self.profiles()
        return {peer: profile.name for peer, profile in profiles.items()}, are_complete

    async def profiles(self) -> tuple[dict[PeerId, wire.Name], bool]:
        """Like `names`, but return the peers' whole statements, which also have their countries."""
        registries = (await self._entrance.names(self._chain, {})).values()
        statements = (sealed for registry in registries if registry for sealed in registry.names)
        return NameVerifier(self._genesis.id).newest(statements), all(registries)

    def peers_older_than(self, release: str) -> list[PeerId]:
        """Return the nodes that have answered this command, and are known to run a release before `release`."""
        older: list[PeerId] = []
        for peer in sorted(self._chain.source_peers):
            its_release = self._entrance.release_of(peer)
            if its_release is not None and serialization.is_newer(release, its_release):
                older.append(peer)
        return older

    def tokens(self) -> int:
        """Return the number of tokens that the records count."""
        self._report("counting the tokens on record")
        return TokensOnRecord(self._genesis.charter, self._chain.record).at(self.end.round, self.end.digest)

    def is_resting(self) -> bool:
        """Return whether the run rests, because it has trained on its planned tokens."""
        if not self.rules.charter.run.rests_after_plan:
            return False
        counter = TokensOnRecord(self._genesis.charter, self._chain.record)
        return counter.is_run_resting(self.rules, self.end.round, self.tokens())

    def has_trainer_online(self) -> bool:
        """Return whether a peer that has trained in a recent round is still announced."""
        online = {peer for peer, announcement in self._announced.items() if announcement.phase != "leaving"}
        first = self._chain.position(max(0, self.end.round - RECENT_RECORDS))
        for _, decided in walk_stored_chain(self._genesis, self._chain.record, first):
            roster = decided.roster
            if any(roster.peers[index] in online for index in roster.trainers):
                return True
        return False

    def curve(self) -> Curve:
        """Return the held-out losses in the records. In a long run, only a sample of the records is read."""
        self._report("reading the held-out losses on record")
        archive = Archive(self._genesis, self._chain.stored.store)
        return curve_at(archive.roster, self.end.round, RECENT_RECORDS)

    def warnings_for(self, data: bytes) -> list[str]:
        """Warn if a key change or a departure takes away a signature that a scheduled amendment needs."""
        next_rules, _ = self._document_store.upcoming(self.end.rules, self.end.round + 1)
        afterwards, _ = apply_in_order(next_rules, (data, *self._document_store.requests))
        if afterwards.epoch >= self.rules.epoch:
            return []
        return [
            f"warning: the amendment of epoch {afterwards.epoch + 1} waits for its round, and now lacks a signature. "
            "It takes effect only if the members sign and submit it again"
        ]

    def check(self, amendment: SignedAmendment) -> None:
        """Raise ConflictError if the amendment does not follow on from the epochs that are known by now."""
        _check_no_conflict(self.rules, epochs.encode(amendment))

    async def deliver(self, documents: Sequence[bytes]) -> None:
        """Hand fully signed documents to the voters, and also to the peers that the documents exclude.

        Raises:
            ConflictError: the first voter holds another amendment for the same epoch.
            CharterError: a document is not valid, no node accepts it, or a node of an older release would ignore it.
        """
        self._report("handing the document to the peers")
        excluded = self._excluded_by(_rules_after(self.rules, documents))
        staying = [peer for peer in self._delivery_order() if peer not in excluded]
        await check_older_nodes(self._entrance, self._chain, staying, documents)

        # One peer must accept the documents before the others get them, so that a conflict stops here.
        # They go out with all that they follow on from, which a node that was offline may lack.
        earlier = [data for data in self._document_store.held if data not in documents]
        push = wire.PushDocuments((*earlier, *documents), self._document_store.heads)
        await self._deliver_to_first(staying[:_MAX_ASKED], push, documents)
        self._delivered = tuple(documents)
        self._has_reached_peer = not self._chain.has_only_bootstrap_nodes
        self._document_store.take(documents)

        recipients = sorted({*staying, *sample_peers(sorted(excluded), _MAX_VOTERS, _FIXED_SALT)})
        await self._entrance.dial(recipients)
        await asyncio.gather(*(self._entrance.ask(peer, push, wire.Missing) for peer in recipients))

    async def _deliver_to_first(self, peers: Sequence[PeerId], push: wire.PushDocuments, new: Sequence[bytes]) -> None:
        """Send documents to one peer after another, until one has accepted the new ones. Raises as `deliver` does."""
        for peer in peers:
            await self._entrance.ask(peer, push, wire.Missing)  # the peer closes the stream once it has read
            if await self._has_accepted(peer, new):
                return
        raise CharterError("no node that stays in the run has taken the document: nothing is known to have changed")

    async def wait_until_committed(self) -> ChainPosition | NoQuorum:
        """Wait for the record that puts the delivered documents in force, and return the end of the chain.

        Raises:
            ConflictError: a record carries another amendment for the same epoch.
            StateError: the run has finished first.
            NetworkError: no record comes in time.
        """
        run = self._genesis.under(self.end.rules)
        # Allow twice the time to hand a round over to other voters and to send an update over the slowest link.
        wait_s = 2 * (handover_limit_s(run) + run.vector_transfer_s)
        if not run.charter.training.round_seconds:
            wait_s += _UNTIMED_ROUND_S
        deadline_s = monotonic_s() + wait_s

        while True:
            await self._update_chain()
            self._check_still_valid()
            if all(is_applied(self.end.rules, data) for data in self._delivered):
                return self.end
            last_round = self.end.rules.last_round  # 0 while no end is set
            may_still_record = self.end.rules.has_log and self._can_commit_without(frozenset())
            if last_round > 0 and self.end.round >= last_round and not may_still_record:
                raise StateError(f"the run has finished with round {self.end.round}, before a record carried this")

            # A bootstrap node that has just restarted knows no peers yet, so they may only now have come into view.
            if not self._has_reached_peer and not self._chain.has_only_bootstrap_nodes:
                await self.deliver(self._delivered)

            is_late = monotonic_s() > deadline_s
            excluded_voters = self._chain.voters.voters & self._excluded_by(self.rules)
            if excluded_voters and (is_late or not self._can_commit_without(excluded_voters)):
                return NoQuorum(tuple(sorted(excluded_voters)))
            if is_late:
                raise NetworkError(
                    f"peers hold the document, and no record has carried it within {wait_s:,.0f} s: it counts as "
                    "soon as rounds resume. If most voters are lost for good, `tapestry run recover` replaces them"
                )
            self._report(f"waiting for a record after round {self.end.round}; the document stays if you press Ctrl+C")
            await asyncio.sleep(poll_interval_s(run))

    async def plan_restart(self) -> tuple[Recovery, RecoveryPlan]:
        """Plan a restart without the peers that the delivered documents exclude. Raises as `Recovery.plan` does."""
        entrance = replace(self._entrance, run=self._genesis.under(self.rules))
        recovery = Recovery(entrance, self._report, without=self._excluded_by(self.rules))
        for _ in range(_PLAN_ATTEMPTS - 1):
            with suppress(StateError):
                return recovery, await recovery.plan(anyway=True)
        return recovery, await recovery.plan(anyway=True)

    def _check_still_valid(self) -> None:
        """Raise `CharterError` if a record has put something in force after which the delivered documents are void."""
        for data in self._delivered:
            _check_no_conflict(self.end.rules, data)
        self._document_store.follow_records(self._chain.record, self.end.rules)
        try:
            _rules_after(self.rules, self._delivered)
        except ConflictError:
            raise
        except CharterError as error:
            raise CharterError(f"another decision was recorded first ({error}): type the command again") from None

    def _report_chain_progress(self, text: str) -> None:
        if not self._delivered:  # later updates of the chain are short, and the wait has its own line
            self._report(text)

    async def _has_accepted(self, peer: PeerId, documents: Sequence[bytes]) -> bool:
        """Return whether a peer now holds all the documents. Raises ConflictError if it holds a rival amendment."""
        its_rules = await self.rules_at(peer)
        for data in documents:
            _check_no_conflict(its_rules, data)
        return all(is_applied(its_rules, data) for data in documents)

    def _can_commit_without(self, excluded: Set[PeerId]) -> bool:
        """Return whether the other voters that are online, and not halted, have a quorum and a leader."""
        voters = self._chain.voters
        halted = {peer for peer, status in self._chain.source_peers.items() if status.phase == HALTED}
        online = (voters.voters - excluded - halted) & {*self._chain.source_peers, *self._announced}
        # Suppose that all of them are in the roster (the second argument), and that all of them vote (the first).
        return voters.rule.decides(online, online) and bool(online & voters.eligible_leaders)

    def _excluded_by(self, rules: Rules) -> frozenset[PeerId]:
        """Return the voters and the online peers that these rules do not admit."""
        refused: set[PeerId] = set()
        for peer, announcement in self._announced.items():
            passport = passports.decode(announcement.passport)
            if not isinstance(rules.admit(passport, peer, passport.payload.not_before), Admitted):
                refused.add(peer)
        # An online voter is judged by the passport that it shows now.
        offline_voters = self.end.voter_set.withdrawn(rules).difference(self._announced)
        return offline_voters | refused

    def _delivery_order(self) -> list[PeerId]:
        """Return the nodes that answer, in an order that is the same for every command. Possible leaders come first."""
        leaders = self._chain.voters.eligible_leaders
        statuses = self._chain.source_peers
        return sorted(statuses, key=lambda peer: (statuses[peer].phase == BOOTSTRAP, peer not in leaders, peer))

    async def _update_chain(self) -> None:
        """Bring the chain up to date from the voters, the invite's nodes and a few other peers."""
        dialable = sorted(peer for peer, announcement in self._announced.items() if announcement.dialable)
        peers = {
            *sample_peers(sorted(self._chain.voters.voters), _MAX_VOTERS, _FIXED_SALT),
            *sample_peers(dialable, _MAX_ASKED, _FIXED_SALT),
            *self._entrance.seeds,
        }
        if self._delivered:
            peers -= self._excluded_by(self.rules)
        await self._entrance.follow(self._chain, sorted(peers))


def _rules_after(rules: Rules, documents: Sequence[bytes]) -> Rules:
    """Return the rules once these documents apply. Raises CharterError if one is invalid or in conflict."""
    for data in documents:
        _check_no_conflict(rules, data)
        if not is_applied(rules, data):
            rules = epochs.apply_document(rules, data)
    return rules


def _check_no_conflict(rules: Rules, data: bytes) -> None:
    """Raise an error if the rules have another document in the place of this one.

    Raises:
        ConflictError: it is an amendment, and the rules have another one in or before its epoch.
        CharterError: it is a key change that another one has overtaken.
    """
    document = epochs.decode(data)
    if isinstance(document, SignedKeyChange):
        history = rules.history_from(document.change.first_key)
        if history is not None and rules.has_overtaken(document.change):
            raise CharterError(f"another change has won: {replaced_key_advice(history)}")
    if not isinstance(document, SignedAmendment):
        return
    epoch = document.amendment.epoch
    # The amendment names its predecessor's digest. So both that epoch and its own must be unknown, or match.
    expected_digests = {epoch - 1: document.amendment.previous, epoch: epochs.digest_of(data)}
    for number, digest in expected_digests.items():
        existing = rules.of_epoch(number)
        if existing is not None and existing.digest != digest:
            raise ConflictError(number, f"digest {existing.digest[:16]}")
