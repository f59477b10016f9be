"""Watches a swarm without taking part: reads the DHT, polls peers for the figures they publish, and verifies records.

Everything that the watcher learns goes to one callback as *observations*, the input of `swarm.telemetry`. Warnings for
the display are observations too, called *remarks*. Each has a subject, and an empty text withdraws the earlier remark
on that subject. The watcher works on any transport and DHT, and `observer.py` gives it libp2p.

Peers publish signed *announcements* in the DHT. A peer's *summary* has its own figures, such as its speed and its loss.
The *chain* is the sequence of the rounds' commit records.

The watcher announces and stores nothing for other peers. It only sends `Observe`, and requests for amendments and
revocations (*documents*), which are as public as the charter. With a passport it also fetches the scoreboard, and for a
member it exchanges the open proposals. So no update, mean or state can reach it.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from dataclasses import astuple, dataclass
from itertools import count

from swarm.chain.committee import barred_owners
from swarm.chain.restarts import next_term
from swarm.chain.run import Run
from swarm.chain.voter_set import sample_peers
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted
from swarm.charter.epochs import Rules
from swarm.charter.rules import OPEN_MEMBER
from swarm.clock import WallClock
from swarm.errors import ProtocolError
from swarm.governance.awaited import NOTHING_AWAITED, find_absent_members, with_open_matters
from swarm.governance.board import Board
from swarm.governance.scoreboard import MAX_FRAME_BYTES, Scoreboard, Serials, find_score_holders
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.transport import DHT, StreamLostError
from swarm.node.discovery.announcements import read_announcement
from swarm.node.reporting.observer_service import MAX_RECORDS, MAX_SUMMARY_BYTES
from swarm.node.reporting.rate_limit import MIN_INTERVAL_S, TOO_OFTEN
from swarm.observer.observed_chain import ObservedChain
from swarm.observer.peer_claims import announcement_to_seen, safe_text, summary_to_seen
from swarm.observer.reporting import make_remarker, run_seen
from swarm.round.monitoring.halting import HALTED
from swarm.storage.documents import DocumentStore
from swarm.sync.client import ChainClient
from swarm.telemetry import seen, waiting, warnings
from swarm.telemetry.facts import AWAITED, VOTERS
from swarm.versioning import serialization

POLL_EVERY_S = 2.0
DOCUMENTS_EVERY = 15
"""The number of polls between two requests for amendments and revocations. Each request goes to another peer."""
_PROPOSALS_EVERY = 5
"""The same for a member's requests for the open proposals."""
MAX_ASKED = 32
"""The number of peers that are asked in each poll. The choice changes every time."""
MAX_RELAYED = 4
"""The number of peers behind NAT that are asked in each poll. Each answer costs a relay twice its bytes."""
_ASK_LIMIT_S = 4.0
_RECORDS_LIMIT_S = 4 * _ASK_LIMIT_S
_ASK_AGAIN_S = 1.2 * MIN_INTERVAL_S
_FOLLOW_LIMIT_S = 30.0
"""The limit for one peer's records and the search for a fork, so that a slow peer does not delay the next poll much."""
_NO_RECORDS = 0
"""As the first round in an `Observe` request, this asks for the peer's figures alone."""
_MAX_BARRED = 8
_MISSED_POLLS = 2
"""A peer that has answered directly counts as gone after missing this many polls in a row."""
_WITHOUT_PASSPORT = "give --identity with a member's key, or with an observer's key and its --passport"
NO_PASSPORT = "admission"
"""The subject of the remark that peers report little to an observer without a passport."""


@dataclass(kw_only=True, eq=False)
class Watcher:
    """One observer's knowledge of a run, which each call of `poll` brings up to date."""

    run: Run
    caller: Caller
    dht: DHT
    entries: Sequence[PeerId]
    """The nodes that are polled besides the peers in the DHT."""
    on_observation: Callable[[seen.Seen], None]
    """Receives the observations."""
    wall_clock: WallClock
    connect: Callable[[PeerId, Sequence[str]], Awaitable[None]]
    """Dials a peer at its announced addresses."""
    may_relay: bool = False
    """Whether the observer has a passport, with which relays let it through to peers behind NAT."""
    is_member: bool = False
    """Whether the observer visits for a member, and may therefore read the open proposals."""

    def __post_init__(self) -> None:
        self._chain = ObservedChain(self.run, self._on_chain_change)
        self._document_store = DocumentStore(self.run.genesis.rules)
        """The amendments and revocations from peers. An observer that gets no records learns of them only here."""
        self._heads: dict[PeerId, int] = {}
        """The newest round of which each answering peer has a record."""
        self._releases: dict[PeerId, str] = {}
        """The release that each answering peer runs."""
        self.announced: dict[PeerId, wire.Announcement] = {}
        """The latest announcement of each peer."""
        self._online: list[wire.Announcement] | None = None
        """The announcements that the DHT had in the last poll, or None if it did not answer."""
        self._listed: set[PeerId] = set()
        """The peers that the DHT had when it last answered."""
        self._missed_polls: dict[PeerId, int] = {}
        """For each peer that has ever answered, the number of polls that it has missed since."""
        self._absence = NOTHING_AWAITED
        """The absent members, as last reported."""
        self._board = Board(self._rules_and_next_term, self.wall_clock)
        self._scoreboard = Scoreboard(lambda: self._rules, self._may_be_on_chain)
        self._shown_reports: Serials = ()
        self._dialled: dict[PeerId, tuple[str, ...]] = {}
        """The addresses at which each peer was last dialled."""
        self._remark = make_remarker(self.on_observation, self.wall_clock)
        self._rules = self.run.rules
        """The rules under which the announcements were checked."""
        self.on_observation(run_seen(self.run.id, self.run.charter, float(self.run.charter.run.created)))

    @property
    def run_now(self) -> Run:
        """The run under the rules in force. Without records the round is unknown, so the newest amendment counts."""
        position = self._chain.position
        if not position.round:
            return self.run.under(self._document_store.newest)
        rules, _ = self._document_store.upcoming(position.rules, position.round + 1)
        return self.run.under(rules)

    async def keep_watching(self, polls: int | None = None) -> None:
        """Poll the run this many times, or by default until the task is cancelled."""
        numbers = count() if polls is None else range(polls)
        for number in numbers:
            if number:
                await asyncio.sleep(POLL_EVERY_S)
            await self.poll(number)

    async def poll(self, number: int = 0) -> None:
        """Poll the run once: read the DHT, and ask a sample of peers, which depends on `number`, for their figures."""
        if number % DOCUMENTS_EVERY == 0:
            await self._fetch_documents(number // DOCUMENTS_EVERY)
        await self._read_dht()

        salt = f"{self.caller.peer_id}/{number}"
        direct = sample_peers(self._direct_peers, MAX_ASKED, salt)
        behind_nat = [peer for peer, entry in self.announced.items() if not entry.dialable and entry.relays]
        relayed = sample_peers(behind_nat, MAX_RELAYED, salt) if self.may_relay else []

        # Only one peer is also asked for records, if possible one that is known to be ahead of us.
        ahead = [peer for peer in direct if self._heads.get(peer, 0) > self._chain.position.round]
        candidates = ahead or direct
        record_source = candidates[number % len(candidates)] if candidates else None

        await asyncio.gather(*(self._query(peer, with_records=peer == record_source) for peer in (*direct, *relayed)))
        self._report_chain_warnings()
        self._report_halts()
        self._report_releases()
        if self.caller.has_passport:
            await self._fetch_scores(number)
        if self.is_member and number % _PROPOSALS_EVERY == 0:
            await self._fetch_proposals(number // _PROPOSALS_EVERY)
        self._report_awaited()
        if self.is_member:
            self._report_replaced_key()

    def _report_replaced_key(self) -> None:
        """Warn if the member's key has been replaced since watching began, because peers then refuse this observer."""
        member_key = passports.decode(self.caller.passport).signer
        self._remark("member key", self.run_now.rules.why_key_is_unusable(member_key))

    def _report_awaited(self) -> None:
        """Remark on the members without a running peer, and on the open proposals."""
        position = self._chain.position
        is_finished = 0 < position.rules.last_round <= position.round
        is_expired = self.wall_clock() >= self.run_now.charter.run.expires
        awaited = NOTHING_AWAITED
        if self._online is not None and not (is_finished or is_expired):
            awaited = find_absent_members(self._board.rules, self._online, voter_set=position.voter_set)
        if awaited != self._absence:
            self._absence = awaited
            self.on_observation(seen.Absence(at=self.wall_clock(), members=awaited.absent, pauses=awaited.pauses))
        self._board.merge()
        awaited = with_open_matters(awaited, self._board, position.round)
        self._remark(AWAITED, "\n".join(waiting.describe_awaited(awaited)))

    def _report_halts(self) -> None:
        """Warn of peers that announce that they have halted."""
        halted = {peer for peer, entry in self.announced.items() if entry.phase == HALTED}
        halted_voters = halted & self._chain.position.voter_set.voters
        self._remark("halted peers", warnings.peers_halted(len(halted), len(halted_voters)) if halted else "")

    def _report_releases(self) -> None:
        """Remark on different releases while a run is being upgraded."""
        counts = Counter(self._releases[peer] for peer in self._heads if peer in self._releases)
        # This sorts 0.9 before 0.10 without parsing numbers, because a peer may send any text as its release.
        releases = sorted(counts, key=lambda release: [(len(part), part) for part in release.split(".")])
        listing = ", ".join(f"{counts[release]} on {release}" for release in releases)
        self._remark("releases", f"nodes run different releases: {listing}" if len(counts) > 1 else "")

    @property
    def _direct_peers(self) -> list[PeerId]:
        """The peers that can be asked without a relay."""
        dialable = (peer for peer, entry in self.announced.items() if entry.dialable)
        return list(dict.fromkeys((*self.entries, *dialable)))

    # --- the rules ----------------------------------------------------------------------------------------------------

    async def _fetch_documents(self, turn: int) -> None:
        """Ask the peer whose turn it is for amendments and revocations. It does not matter if it has none."""
        peers = self._direct_peers
        if not peers:
            return
        peer = peers[turn % len(peers)]
        request = wire.GetDocuments()
        answer = await self.caller.try_ask(peer, request, wire.DocumentsAre, wire.MAX_CONTROL_BYTES, _ASK_LIMIT_S)
        if answer:
            self._document_store.take(answer.documents, answer.heads)

    async def _fetch_proposals(self, turn: int) -> None:
        """Exchange the open proposals with the invite's node or the member's peer whose turn it is."""
        peers = list(self.entries)
        for entry in self._online or ():
            if entry.dialable and passports.decode(entry.passport).payload.member != OPEN_MEMBER:
                peers.append(entry.peer)
        if peers:
            await self._board.exchange(self.caller, peers[turn % len(peers)])

    def _rules_and_next_term(self) -> tuple[Rules, int]:
        position = self._chain.position
        return self._document_store.newest_after(position.rules), next_term(self.run, position.voter_set.term)

    def _follow_rules(self, run: Run, now_s: float) -> None:
        """Report a new charter, and forget the peers that the rules in force no longer admit."""
        is_over = now_s >= run.charter.run.expires
        self._remark("expiry", "the run is over: the charter in force has expired" if is_over else "")
        if run.rules == self._rules:
            return

        if run.charter != self._rules.charter:
            self.on_observation(run_seen(run.id, run.charter, now_s))
        self._rules = run.rules
        for peer, announcement in list(self.announced.items()):
            passport = passports.decode(announcement.passport)
            if not isinstance(run.rules.admit(passport, peer, passport.payload.not_before), Admitted):
                del self.announced[peer]
                self._heads.pop(peer, None)

    # --- the scoreboard -----------------------------------------------------------------------------------------------

    async def _fetch_scores(self, turn: int) -> None:
        """Ask the member's peer whose turn it is for new score reports, and pass the scoreboard on if it changed."""
        # Peers that have not answered would only waste a turn.
        holders = find_score_holders(entry for entry in self._online or () if entry.peer in self._heads)
        if holders:
            peer = holders[turn % len(holders)]
            request = wire.GetScores(self._scoreboard.serials)
            answer = await self.caller.try_ask(peer, request, wire.ScoresAre, MAX_FRAME_BYTES, _ASK_LIMIT_S)
            fault = self._scoreboard.merge(answer.reports if answer else ())
            if fault:
                self._report_fault(peer, fault)

        self._scoreboard.drop_revoked()
        if self._scoreboard.serials != self._shown_reports:
            self._shown_reports = self._scoreboard.serials
            self.on_observation(seen.ScoreboardSeen(at=self.wall_clock(), peers=self._scoreboard.scores()))

    def _may_be_on_chain(self, round_number: int, state_digest: bytes) -> bool:
        """Return whether no record contradicts this state. An observer holds only some of the records."""
        position = self._chain.saved_at(round_number)
        return position is None or position.state_digest == state_digest

    # --- the DHT ------------------------------------------------------------------------------------------------------

    async def _read_dht(self) -> None:
        """Report the new announcements in the DHT, and dial the peers that accept connections."""
        now_s = self.wall_clock()
        run = self.run_now
        self._follow_rules(run, now_s)
        try:
            entries = await self.dht.announcements()
        except TimeoutError, OSError:
            self._remark("directory", "the DHT does not answer")
            self._online = None
            return
        self._remark("directory", "")

        announcements = (read_announcement(data, run, now_s) for data in entries)
        self._online = [announcement for announcement in announcements if announcement is not None]
        for announcement in self._online:
            if self.announced.get(announcement.peer) != announcement or announcement.peer not in self._listed:
                self.announced[announcement.peer] = announcement
                self.on_observation(announcement_to_seen(announcement, now_s))
        listed = {announcement.peer for announcement in self._online}
        for peer in sorted(self._listed - listed):
            self.on_observation(seen.Vanished(peer=peer, at=now_s))
        self._listed = listed
        await asyncio.gather(*(self._dial(peer, entry) for peer, entry in self.announced.items() if entry.dialable))

    async def _dial(self, peer: PeerId, announcement: wire.Announcement) -> None:
        if self._dialled.get(peer) == announcement.addresses or not announcement.addresses:
            return
        self._dialled[peer] = announcement.addresses
        with suppress(StreamLostError, TimeoutError):  # polling the peer will show the failure
            await self.connect(peer, announcement.addresses)

    # --- polling ------------------------------------------------------------------------------------------------------

    async def _query(self, peer: PeerId, *, with_records: bool) -> None:
        if with_records:
            await self._follow_chain(peer)
        else:
            await self._request_report(peer, _NO_RECORDS)

    async def _follow_chain(self, peer: PeerId) -> None:
        """Poll a peer for its figures and its next records, and switch to its chain if that is the better one."""

        async def fetch_records(first: int) -> list[bytes]:
            # A request for known rounds is the search for a fork. The peer has only just answered, and limits the rate.
            if first <= self._chain.position.round:
                await asyncio.sleep(_ASK_AGAIN_S)
            return await self._request_report(peer, first)

        with suppress(TimeoutError):
            async with asyncio.timeout(_FOLLOW_LIMIT_S):
                fault = await ChainClient(self._chain).follow(self._chain.source(fetch_records))
                if fault and peer in self._heads:
                    self._report_fault(peer, fault)

    async def _request_report(self, peer: PeerId, first_round: int) -> list[bytes]:
        """Report a peer's figures, and return its unverified records from `first_round` on, as many as arrive."""
        records: list[bytes] = []
        limit_s = _ASK_LIMIT_S if first_round == _NO_RECORDS else _RECORDS_LIMIT_S
        try:
            with closing(await self.caller.open(peer, wire.Observe(first_round), _ASK_LIMIT_S)) as stream:
                async with asyncio.timeout(limit_s):
                    answer = await stream.receive(wire.Observed | wire.Refusal, MAX_SUMMARY_BYTES)
                    if isinstance(answer, wire.Refusal):
                        if answer.code != TOO_OFTEN:
                            self._remark(NO_PASSPORT, f"{safe_text(answer.reason)}: {_WITHOUT_PASSPORT}")
                        return []
                    self._note_answer(peer, answer)

                    for _ in range(MAX_RECORDS + 1):
                        frame = await stream.receive(wire.ObservedRecord | wire.Missing, wire.MAX_CONTROL_BYTES)
                        if isinstance(frame, wire.Missing):  # this marks the end of the records
                            break
                        records.append(frame.record)
        except ProtocolError as error:
            self._report_fault(peer, str(error))
        except StreamLostError, TimeoutError:
            self._heads.pop(peer, None)
            self._note_missed_poll(peer)
        return records

    def _note_missed_poll(self, peer: PeerId) -> None:
        """Report a peer that has stopped answering, long before its entry in the DHT expires."""
        entry = self.announced.get(peer)
        # The silence of a peer behind NAT may be its relay's.
        if peer not in self._missed_polls or entry is None or not entry.dialable:
            return
        self._missed_polls[peer] += 1
        if self._missed_polls[peer] == _MISSED_POLLS:
            self.on_observation(seen.Vanished(peer=peer, at=self.wall_clock()))

    def _note_answer(self, peer: PeerId, answer: wire.Observed) -> None:
        self._remark(NO_PASSPORT, "")
        self._heads[peer] = answer.head
        self._missed_polls[peer] = 0
        self._releases[peer] = answer.release or serialization.FIRST_RELEASE
        if answer.summary is not None:
            self.on_observation(self._read_summary(peer, answer.summary))

    def _report_fault(self, peer: PeerId, fault: str) -> None:
        self._remark(f"peer {peer}", f"{peer[-6:]} sent something invalid: {safe_text(fault)}")

    def _on_chain_change(self, observation: seen.Seen) -> None:
        if isinstance(observation, seen.ChainSwitch):
            text = f"the swarm went over to another chain after round {observation.round}: watched from there"
            self._remark("chain", text)
            self._scoreboard.drop_after(observation.round)
        self.on_observation(observation)

    def _report_chain_warnings(self) -> None:
        """Warn of what the records show: a sole voter, peers barred from averaging, or a held-out loss gone wrong."""
        if not self._heads:
            return  # without any answers, the charter's first voters would be mistaken for the current ones
        voter_set = self._chain.position.voter_set
        first_voter, *other_voters = voter_set.voters
        # Only a member can admit further voters.
        self._remark(VOTERS, warnings.one_voter(first_voter) if self.is_member and not other_voters else "")
        # A peer that has signed a wrong mean may own no chunks for a while.
        owners = sorted(barred_owners(voter_set.origin.service))[:_MAX_BARRED]
        self._remark("owners", ". ".join(map(warnings.owner_barred, owners)))

        jump = self._chain.curve.jump
        stall = self._chain.curve.stall
        alarm = ""
        if jump is not None:
            alarm = warnings.loss_jumped(*astuple(jump))
        elif stall is not None:
            alarm = warnings.loss_stalled(*astuple(stall))
        self._remark("held-out loss", alarm)

    def _read_summary(self, peer: PeerId, sealed: wire.Sealed) -> seen.PeerSummary:
        """Verify a peer's signed figures, and remark on its problems. Raises ProtocolError if they are not valid."""
        summary = wire.unseal(sealed, wire.Summary)
        if sealed.author != peer or summary.run_id != self.run.id:
            raise ProtocolError("a summary of another peer or run")
        observation = summary_to_seen(peer, summary, self.wall_clock())

        hardware_warning = warnings.hardware_fault(peer, "by its own report", *summary.fault) if summary.fault else ""
        self._remark(f"hardware {peer}", hardware_warning)
        speed_warning = warnings.too_slow(f"…{peer[-8:]}", *summary.too_slow_s) if summary.too_slow_s else ""
        self._remark(f"slow {peer}", speed_warning)
        return observation
