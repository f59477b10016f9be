"""Gossips signed score reports between members' peers, stores them, and raises the alarm for a member who loses.

    GetScores(known) -> Missing                      if both ends have the same reports
    GetScores(known) -> ScoresAre(known, reports)    and if the caller has newer ones: ScoresAre -> Missing

An exchange carries reports both ways, so peers behind NAT get each other's through any member's peer that they can
dial. Observers only fetch. The transport sends none of these frames to a peer whose release does not know them.
"""

import asyncio
from collections.abc import Sequence
from contextlib import closing, suppress
from itertools import count
from pathlib import Path
from typing import NoReturn

from swarm import events
from swarm.chain.position import stored_state_digest
from swarm.chain.records import LoadRecord
from swarm.chain.voter_set import sample_peers
from swarm.charter.passport import Passport
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import ProtocolError, StateError
from swarm.governance.scoreboard import MAX_FRAME_BYTES, CheckedReport, Scoreboard, Serials, find_score_holders
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.transport import StreamLostError
from swarm.node.reporting.rate_limit import ASK_LATER, MIN_INTERVAL_S, RateLimit
from swarm.node.reporting.score_release import ScoreRelease
from swarm.round.context import Context
from swarm.storage.scoreboard import read_reports, write_reports
from swarm.telemetry.scoreboard import find_alarms
from swarm.text.escaping import printable

MIN_PAUSE_S = 5.0
_QUIET_TURNS = 20
"""After this many turns without news, only one in this many has an exchange, because each lengthens two ledgers."""
_EXCHANGE_LIMIT_S = 10.0
_LAST_EXCHANGE_LIMIT_S = 2.0
_LAST_EXCHANGE_PEERS = 4
_RETRY_S = 1.2 * MIN_INTERVAL_S
_MAX_FAULT_CHARACTERS = 200


class ScoreSharing:
    """The scoreboard of a member's peer. Pass every event of its node to `see`."""

    def __init__(self, ctx: Context, load_record: LoadRecord, state: Path, own: ScoreRelease | None) -> None:
        """Load the stored reports. A peer without `own` scores only passes on those of others."""
        self._ctx = ctx
        self._load_record = load_record
        self._state = state
        self._own = own
        self._released: wire.Sealed | None = None
        """This peer's report, once the gate has passed it. One from an earlier start had another policy's permit."""
        self._rate_limit = RateLimit()
        self._turns = count()
        self._losing_members: set[str] = set()
        self._faulty_senders: set[PeerId] = set()

        self.board = Scoreboard(lambda: ctx.run.rules, lambda number, digest: self._state_digest(number) == digest)
        self._saved: tuple[wire.Sealed, ...] = ()
        with suppress(StateError):  # Other peers supply the reports again.
            self._saved = read_reports(state)
        self.board.merge(self._saved)
        if own is None or own.is_earlier_report_void:
            self._publish(())
        self._save()

    def see(self, event: events.AnyEvent) -> None:
        if isinstance(event, events.ChainSwitched):
            self.board.drop_after(event.fork_round)
            self._save()

    async def keep_sharing(self) -> NoReturn:
        """Periodically exchange reports with one other peer."""
        serials = self.board.serials
        quiet_turns = 0
        while True:
            await asyncio.sleep(max(MIN_PAUSE_S, self._ctx.due.pause_s))
            self._update_own_report()
            quiet_turns = quiet_turns + 1 if self.board.serials == serials else 0
            serials = self.board.serials
            if quiet_turns < _QUIET_TURNS or quiet_turns % _QUIET_TURNS == 0:
                await self._exchange_with_some(1, _EXCHANGE_LIMIT_S)
            self._save_and_report()

    # --- stopping -----------------------------------------------------------------------------------------------------

    async def deliver_last_scores(self) -> None:
        """Send this peer's newest scores to a few others before it stops, within two seconds."""
        self._update_own_report()
        if self.board.reports:
            await self._exchange_with_some(_LAST_EXCHANGE_PEERS, _LAST_EXCHANGE_LIMIT_S)
        self._save_and_report()

    async def collect_last_scores(self, limit_s: float) -> None:
        """Wait at most `limit_s` until the other running peers have shared their scores of the last round."""
        if self.board.reports.keys() <= {self._ctx.me}:
            return
        if self._awaited_members():
            text = f"waiting at most {limit_s:.0f} s for the last scores of {', '.join(self._awaited_members())}"
            self._ctx.sink(events.Note(text=text, holds_up="peer"))

        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(limit_s):
                    while self._awaited_members():
                        await asyncio.sleep(_RETRY_S)
                        await self._exchange_with_some(_LAST_EXCHANGE_PEERS, _LAST_EXCHANGE_LIMIT_S)
                    # Those who are still waiting, above all behind NAT, fetch the last report with their next request.
                    await asyncio.sleep(2 * _RETRY_S)
        finally:
            self._save_and_report()

    def _awaited_members(self) -> list[str]:
        ctx = self._ctx
        awaited: set[str] = set()
        for peer, announcement in ctx.peer.announced().items():
            held = self.board.reports.get(peer)
            if held is None or peer == ctx.me or announcement.phase in ("leaving", "auxiliary"):
                continue
            has_moved_on = announcement.round > ctx.round
            if not has_moved_on and any(score.round < ctx.head.round for score in held.report.scores):
                awaited.add(held.member)
        return sorted(awaited)

    # --- exchanging ---------------------------------------------------------------------------------------------------

    async def _exchange_with_some(self, peers: int, limit_s: float) -> None:
        ctx = self._ctx
        holders = find_score_holders(entry for entry in ctx.peer.announced().values() if entry.peer != ctx.me)
        chosen = sample_peers(holders, peers, f"{ctx.me}/{next(self._turns)}")
        await asyncio.gather(*(self._try_exchange(peer, limit_s) for peer in chosen))

    async def _try_exchange(self, peer: PeerId, limit_s: float) -> None:
        try:
            async with asyncio.timeout(limit_s):
                answer = await self._exchange(peer)
                if answer == ASK_LATER:
                    await asyncio.sleep(_RETRY_S)
                    await self._exchange(peer)
        except StreamLostError, TimeoutError:
            return  # The peer is gone or too old, and the next exchange is with another.
        except ProtocolError as error:
            self._report_fault(peer, str(error))

    async def _exchange(self, peer: PeerId) -> wire.Frame:
        """Fetch a peer's newer reports, send it those that it lacks, and return its first answer."""
        request = wire.GetScores(self.board.serials)
        with closing(await self._ctx.peer.caller.open(peer, request, _EXCHANGE_LIMIT_S)) as stream:
            answer = await stream.receive(wire.ScoresAre | wire.Missing | wire.Refusal, MAX_FRAME_BYTES)
            if isinstance(answer, wire.ScoresAre):
                self._merge(peer, answer)
                reports = self._reports_for(answer.known)
                if reports:
                    await self._send(stream, reports)
                    await stream.receive(wire.Missing, wire.KIB)
            return answer

    async def answer(self, stream: AuditedStream, request: wire.GetScores, passport: Passport) -> None:
        """Answer an admitted peer or observer. Raises `StreamLostError`, `TimeoutError` or `ProtocolError`."""
        if passport.member == OPEN_MEMBER:
            await stream.send(wire.Refusal("not_admitted", "the scoreboard is for members"))
            return
        if not self._rate_limit.take_turn(stream.remote):
            await stream.send(ASK_LATER)
            return

        reports = self._reports_for(request.known)
        if request.known == self.board.serials:
            await stream.send(wire.Missing())
            return
        await self._send(stream, reports)
        if passport.role == "peer":
            async with asyncio.timeout(_EXCHANGE_LIMIT_S):
                self._merge(stream.remote, await stream.receive(wire.ScoresAre, MAX_FRAME_BYTES))
            await stream.send(wire.Missing())

    def _reports_for(self, known: Serials) -> list[CheckedReport]:
        """Return the reports that the holder of `known` lacks, and that may leave at this moment."""
        self._update_own_report()
        missing = self.board.newer_than(known)
        return [held for held in missing if held.sealed.author != self._ctx.me or held.sealed == self._released]

    async def _send(self, stream: AuditedStream, reports: Sequence[CheckedReport]) -> None:
        gate = self._ctx.peer.gate
        if any(held.sealed.author == self._ctx.me and held.report.scores for held in reports):
            permit = gate.permit_own_scores(stream.remote)
        else:
            permit = gate.permit_passed_scores(stream.remote)
        await stream.send(wire.ScoresAre(self.board.serials, tuple(held.sealed for held in reports)), permit)

    def _merge(self, sender: PeerId, frame: wire.ScoresAre) -> None:
        own_report = self.board.reports.get(self._ctx.me)
        fault = self.board.merge(frame.reports)
        if fault:
            self._report_fault(sender, fault)
        # After a restore from a backup, the others may hold a report of this peer that it has to replace.
        if self._own is not None and self.board.reports.get(self._ctx.me) != own_report:
            self._own.review()

    def _report_fault(self, sender: PeerId, fault: str) -> None:
        if sender not in self._faulty_senders:
            self._faulty_senders.add(sender)
            text = f"refused scores from …{sender[-8:]}: {printable(fault[:_MAX_FAULT_CHARACTERS])}"
            self._ctx.sink(events.Note(text=text, is_warning=True))

    # --- this peer's own report, file and alarms ----------------------------------------------------------------------

    def _update_own_report(self) -> None:
        """Pass this peer's scores through the gate again, if they have changed or their data has been withdrawn."""
        gate = self._ctx.peer.gate
        held = self.board.reports.get(self._ctx.me)
        must_retract = held is not None and bool(held.report.scores) and gate.has_withdrawn_data
        if self._own is not None and (self._own.has_changed or must_retract):
            self._released = None
            self._publish(self._own.release(gate))

    def _publish(self, scores: tuple[events.SharedScore, ...]) -> None:
        """Sign a new report, unless the last one has the same scores."""
        peer = self._ctx.peer
        held = self.board.reports.get(self._ctx.me)
        shared = () if held is None else held.report.scores
        if scores == shared:
            self._released = None if held is None else held.sealed
            return
        newest_round = max((score.round for score in scores), default=0)
        state_digest = self._state_digest(newest_round)
        if state_digest is None:
            return  # This peer is behind its own scores, and the trainer's next one brings it here again.

        # The clock keeps the numbers rising even if the last report was lost.
        serial = int(1000 * peer.wall_clock())
        if held is not None:
            serial = max(serial, held.report.serial + 1)
        report = wire.ScoreReport(peer.passport.encoded(), serial, newest_round, state_digest, scores)
        self._released = wire.seal(peer.identity, report)
        self.board.merge([self._released])

    def _state_digest(self, round_number: int) -> bytes | None:
        """Return the digest of the state after a round of this peer's chain, or None if it has no such round."""
        if round_number > self._ctx.head.round:
            return None
        return stored_state_digest(self._ctx.run, self._load_record, round_number)

    def _save(self) -> None:
        reports = tuple(held.sealed for held in self.board.reports.values())
        if reports != self._saved:
            with suppress(StateError):  # The rounds report a full disk.
                write_reports(self._state, reports)
                self._saved = reports

    def _save_and_report(self) -> None:
        """Store the scoreboard, and emit an event for each alarm that has begun or ended."""
        self.board.drop_revoked()
        self._save()

        alarms = find_alarms(self.board.scores())
        for member in sorted(alarms.keys() - self._losing_members):
            self._ctx.sink(alarms[member])
        for member in sorted(self._losing_members - alarms.keys()):
            self._ctx.sink(events.MemberScoreRecovered(member=member))
        self._losing_members = set(alarms)
